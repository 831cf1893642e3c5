// The charts of the status page, drawn as SVG.
//
// `chart` is the large one, of the loss or the reward. The "low" charts have one curve each. A
// chart's `words` are its title, labels and explanations, and a point is [step or tokens, value].

import {
  whole, NONE, count, byId, el, withAttributes, fill, onlyServes, setText, inUnit,
} from "./text.js";

const brief = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 });
const MARGIN = { left: 56, right: 20, top: 10, bottom: 40 };

const LOSS_CHART = {
  title: "Loss on this machine",
  why: "Lower is better: how surprised the model is by the next piece of text.",
  training: "training",
  heldOut: "held out",
  unit: "nats per token",
  over: "steps of this machine",
  at: (x) => `at step ${whole.format(x)}`,
  empty: "The curve begins with the first steps.",
};
const RUN_CHART = {
  ...LOSS_CHART,
  title: "Loss of the merged model",
  training: null,
  over: "tokens merged",
  at: (x) => `at ${whole.format(x)} tokens`,
  empty: "The curve begins once a merged model is evaluated.",
};
const REWARD_CHART = {
  ...LOSS_CHART,
  title: "Reward",
  why: "Higher is better: the mean reward of the episodes that this node learns from, on the task’s own scale.",
  training: null,
  heldOut: "reward",
  unit: "reward",
  over: "steps of the swarm",
};
const RUN_REWARD_CHART = {
  ...REWARD_CHART,
  why: "Higher is better: the mean reward of the episodes that the members learn from, on the task’s own scale.",
  empty: "The curve begins with the first merges.",
};

const TRAIN_WORDS = { title: "Loss", training: "training, on this machine", empty: "The curve begins with the first merges." };
const SCRIPT_WORDS = { why: "The training loss that the script reports.", heldOut: null, unit: "loss" };
const AWAITS_EVALUATION = "There is no evaluation yet: it waits until it fits into its share of the training time.";

function sampleNote({ curve_sample_share: share, curve_num_examples: onCurve, num_examples: onResult, change_curve: changes }) {
  if (onCurve) {
    const result = onResult > onCurve ? `, and the final result on ${whole.format(onResult)}` : "";
    const why = changes?.length ? " So small a sample may be easier or harder than the rest, and may miss overfitting." : "";
    return `The curve is measured on ${whole.format(onCurve)} example${onCurve === 1 ? "" : "s"}${result}.${why}`;
  }
  return share < 1 && `The run is short, so this curve is measured on ${Math.round(100 * share)} % of the sample. The final result uses all of it.`;
}

/** Curves over steps; hover, touch or arrow keys read a point. */
export const chart = {
  words: LOSS_CHART,
  training: [],
  heldOut: [],
  cursor: null,

  start() {
    this.legend = el("div", "legend");
    this.svg = withAttributes(svg("svg"), { role: "img", tabindex: "0" });
    byId("chart").append(this.legend, this.svg);
    this.svg.addEventListener("pointermove", (event) => this.point(event.offsetX));
    this.svg.addEventListener("pointerleave", () => this.point(null));
    this.svg.addEventListener("keydown", (event) => this.key(event));
    this.svg.addEventListener("blur", () => this.point(null));
    new ResizeObserver(() => this.draw()).observe(this.svg);
  },

  show(status) {
    const evaluation = status.learning ? null : status.overview?.evaluation;
    this.words = wordsFor(status);
    setText("chart-title", this.words.title);
    this.training = status.learning ? [] : known(status.overview?.training_curve ?? status.loss_curve);
    this.heldOut = known(evaluation?.curve ?? (status.learning ? status.reward_curve : status.held_out_per_token_curve));
    const wait = this.words.heldOut && !this.heldOut.length && learnerEvaluates(status) && AWAITS_EVALUATION;
    setText("chart-why", evaluation?.problem || [this.words.why, evaluation?.scorer, wait, sampleNote(evaluation ?? {}), precisionNote(evaluation?.precisions)].filter(Boolean).join(" "));
    const mayStayEmpty = status.run.is_script || status.learner?.is_script || onlyServes(status);
    byId("chart-card").hidden = Boolean(mayStayEmpty) && !this.training.length && !this.heldOut.length;
    byId("members-card").className = byId("chart-card").hidden ? "card full" : "card side";
    this.draw();
  },

  /** Put the cursor at the training or held-out step nearest to pixel `x`, or take it away. */
  point(x) {
    this.cursor = x === null || !this.scale ? null : this.nearest(this.steps(), this.scale.stepAt(x));
    this.draw();
  },

  key(event) {
    const move = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    const steps = this.steps();
    if (!move || !steps.length) return;
    event.preventDefault();
    const at = this.cursor === null ? steps.length - 1 : steps.indexOf(this.cursor) + move;
    this.cursor = steps[Math.min(Math.max(at, 0), steps.length - 1)];
    this.draw();
  },

  steps() {
    return [...new Set([...this.training, ...this.heldOut].map(([step]) => step))].sort((a, b) => a - b);
  },

  nearest(steps, wanted) {
    return steps.reduce((best, step) => (
      best === null || Math.abs(step - wanted) < Math.abs(best - wanted) ? step : best), null);
  },

  draw() {
    const width = this.svg.clientWidth;
    const height = this.svg.clientHeight;
    if (!width || !height) return;
    this.svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
    this.drawLegend();
    const all = [...this.training, ...this.heldOut];
    if (all.length < 2) {
      this.scale = null;
      fill(this.svg, [label(width / 2, height / 2, "middle", this.words.empty)]);
      return;
    }
    this.scale = scaleFor(all, width, height);
    fill(this.svg, [
      ...axes(this.scale, width, height, this.words),
      curve(this.training, this.scale, "training"),
      curve(this.heldOut, this.scale, "held-out"),
      ...(this.heldOut.length <= 40 ? this.heldOut : this.heldOut.slice(-1)).map(
        (p) => dot(p, this.scale, "", 3.2)),
      ...this.drawCursor(height),
    ]);
  },

  drawLegend() {
    const at = (points, step) => {
      if (!points.length) return null;
      if (step === null) return points[points.length - 1];
      return points.find(([s]) => s === this.nearest(points.map(([p]) => p), step));
    };
    const held = at(this.heldOut, this.cursor);
    const training = at(this.training, this.cursor);
    const text = (name, point) => `${name} ${point ? point[1].toFixed(3) : NONE}`;
    const named = [["held-out", this.words.heldOut, held], ["training", this.words.training, training]]
      .filter(([, name]) => name);
    fill(this.legend, [
      ...named.map(([className, name, point]) => el("span", className, el("i", ""), text(name, point))),
      el("span", "at", this.cursor === null ? "latest" : this.words.at(this.cursor)),
    ]);
    this.svg.setAttribute("aria-label",
      `${this.words.title} over ${this.words.over}. ${named.map(([, name, p]) => text(name, p)).join(", ")}`
      + `${this.cursor === null ? "" : ` ${this.words.at(this.cursor)}`}.`);
  },

  drawCursor(height) {
    if (this.cursor === null) return [];
    const x = this.scale.x(this.cursor);
    const line = withAttributes(svg("line"), {
      class: "cross", x1: x, x2: x, y1: MARGIN.top, y2: height - MARGIN.bottom,
    });
    const dots = [[this.training, "training"], [this.heldOut, ""]].map(([points, className]) => {
      const step = this.nearest(points.map(([p]) => p), this.cursor);
      return step === null ? null : dot(points.find(([p]) => p === step), this.scale, className, 4.5);
    });
    return [line, ...dots.filter((d) => d !== null)];
  },
};

/** One curve in a card of its own. `read` gives its points and words, or null to hide the card. */
const lowChart = (id, read) => ({
  told: null,

  start() {
    this.svg = withAttributes(svg("svg"), { role: "img" });
    byId(id).append(this.svg);
    new ResizeObserver(() => this.draw()).observe(this.svg);
  },

  show(status) {
    this.told = read(status);
    byId(`${id}-card`).hidden = !this.told;
    setText(`${id}-sum`, this.told?.sum ?? "");
    this.draw();
  },

  draw() {
    if (this.told) drawLow(this.svg, this.told);
  },
});

/** Draws a low chart into the SVG `target`. `told` has its points, its words and any upper limit. */
function drawLow(target, told) {
  const [width, height] = [target.clientWidth, target.clientHeight];
  if (!width || !height) return;
  const { points, what, over, limit } = told;
  target.setAttribute("viewBox", `0 0 ${width} ${height}`);
  target.setAttribute("aria-label", `${what} over ${over}, ${points.length} points.`);
  if (points.length < 2) {
    fill(target, [label(width / 2, height / 2, "middle", told.empty ?? "Two evaluations are needed.")]);
    return;
  }
  const scale = scaleFor(points, width, height, limit);
  fill(target, [
    ...axes(scale, width, height, told),
    curve(points, scale, "held-out"),
    dot(points[points.length - 1], scale, "", 3.2),
  ]);
}

const ROLLOUT_CURVES = {
  "completions/tokens": { what: "Length of the answers", unit: "tokens" },
  "completions/cut": { what: "Answers cut off", unit: "percent", limit: 100 },
  "groups/without_variance": { what: "Groups without variance", unit: "percent", limit: 100 },
};

/** A small chart for the held-out reward, each reward function, and each of `ROLLOUT_CURVES`. */
export function drawRewards({ learning, overview }) {
  const charts = Object.entries(learning?.curves ?? {}).map(([tag, points]) => {
    const told = ROLLOUT_CURVES[tag] ?? { what: tag.replace("rewards/", ""), unit: "reward" };
    const scaled = known(points).map(([step, value]) => [step, value * (told.limit ?? 1)]);
    return { ...told, points: scaled, over: REWARD_CHART.over, empty: "Two steps are needed." };
  });
  if (learning && overview) {
    charts.unshift({ what: "Held-out reward", unit: "reward", over: RUN_CHART.over, points: known(overview.evaluation.reward_curve) });
  }
  byId("rewards-card").hidden = !charts.length;
  setText("rewards-why", (learning && overview?.evaluation.problem) || "A group teaches something only if its rewards differ.");
  const targets = charts.map(() => withAttributes(svg("svg"), { role: "img" }));
  byId("rewards").replaceChildren(...charts.map(({ what, points, limit }, i) => {
    const last = points.length ? `${brief.format(points.at(-1)[1])}${limit ? " %" : ""}` : NONE;
    return el("div", "chart low", el("div", "legend", el("span", "", what), el("span", "at", last)), targets[i]);
  }));
  charts.forEach((told, i) => drawLow(targets[i], told));
}

/** How far apart the nodes are, where they mix with partners. */
export const apart = lowChart("apart", ({ overview, disagreement: told }) => (overview || !told ? null : {
  points: known(told.curve), sum: told.outputs?.toFixed(3), what: "Distance", unit: "", over: LOSS_CHART.over,
}));

export const accuracy = lowChart("accuracy", (status) => {
  const curve = status.overview?.evaluation.accuracy_curve ?? status.held_out_accuracy_curve;
  const points = known(curve).map(([at, value]) => [at, 100 * value]);
  const over = inUnit((status.overview ? RUN_CHART : LOSS_CHART).over, status.run);
  const { scored_on: kind, accuracy_name: name, accuracy_meaning: meaning } = status.run;
  setText("accuracy-title", `${kind[0].toUpperCase()}${kind.slice(1)} ${name}`);
  setText("accuracy-why", `Higher is better: the share of the ${meaning}.`);
  const sum = `${points.at(-1)?.[1].toFixed(1)} %`;
  return points.length ? { points, sum, what: "Accuracy", unit: "percent", over, limit: 100 } : null;
});

const known = (points) => points.filter(([, value]) => value !== null);

/** Whether the points of the held-out curve come from a learner, and so wait for its budget. */
function learnerEvaluates({ overview, learning, state, loss_curve: losses }) {
  return !learning && state !== "finished" && (overview ? overview.evaluation.scorer : losses.length);
}

function precisionNote(all = []) {
  if (all.length > 1) return `Points in ${all.join(" and ")} are not comparable; the figures above are in ${all.at(-1)}.`;
  return all.length && all[0] !== "float32" ? `Evaluation is in ${all[0]}.` : "";
}

function wordsFor(status) {
  const { run, overview, learner } = status;
  const words = { ...(status.learning ? (overview ? RUN_REWARD_CHART : REWARD_CHART) : overview ? RUN_CHART : LOSS_CHART) };
  if (overview?.training_curve.length) Object.assign(words, TRAIN_WORDS);
  if (run.unit === "image") words.why = "Lower is better: how surprised the model is by the class of an image.";
  if (run.loss_per === "pair") Object.assign(words, { unit: "nats per pair", why: "Lower is better: below 0.693, the chosen answers have gained on the rejected ones." });
  if (run.scored_on === "training-set") {
    words.heldOut = "evaluation";
    words.why += " The data is too small to hold any out, so this shows only what is memorized.";
  }
  if (status.state === "finished" && !overview && !status.learning && !status.held_out_per_token_curve.length) words.heldOut = null;
  if (learner?.is_script) Object.assign(words, SCRIPT_WORDS);
  if (overview && !status.learning && (overview.evaluation.problem || status.state === "finished")) words.empty = "No curve.";
  return { ...words, unit: inUnit(words.unit, run), over: inUnit(words.over, run), at: (x) => inUnit(words.at(x), run) };
}

const svg = (tag) => document.createElementNS("http://www.w3.org/2000/svg", tag);

function label(x, y, anchor, text) {
  const made = withAttributes(svg("text"), { x, y, "text-anchor": anchor });
  made.append(text);
  return made;
}

function dot([step, value], scale, className, radius) {
  return withAttributes(svg("circle"), { class: className, cx: scale.x(step), cy: scale.y(value), r: radius });
}

function curve(points, scale, className) {
  const path = points.map(([step, value], i) => (
    `${i ? "L" : "M"}${scale.x(step).toFixed(1)} ${scale.y(value).toFixed(1)}`)).join("");
  return withAttributes(svg("path"), { class: `curve ${className}`, d: path });
}

function scaleFor(points, width, height, limit = Infinity) {
  const steps = points.map(([step]) => step);
  const values = points.map(([, value]) => value);
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const pad = high === low ? 1 : Math.max((high - low) * 0.06, Math.abs(high) * 0.001, 0.01);
  const [bottom, top] = [low < 0 ? low - pad : Math.max(low - pad, 0), Math.min(high + pad, limit)];
  const [first, last] = [Math.min(...steps), Math.max(...steps)];
  const [w, h] = [width - MARGIN.left - MARGIN.right, height - MARGIN.top - MARGIN.bottom];
  const extent = Math.max(last - first, 1);
  return {
    x: (step) => MARGIN.left + (w * (step - first)) / extent,
    y: (value) => MARGIN.top + (h * (top - value)) / (top - bottom),
    stepAt: (x) => first + ((x - MARGIN.left) * extent) / w,
    xTicks: ticks(first, last, Math.max(2, Math.round(width / 110))).filter(Number.isInteger),
    yTicks: ticks(bottom, top, Math.max(5, Math.round(height / 50))),
  };
}

/** Round numbers (steps of 1, 2 or 5 times a power of ten) between `low` and `high`. */
function ticks(low, high, wanted) {
  const raw = Math.max((high - low) / wanted, 1e-6);
  const power = 10 ** Math.floor(Math.log10(raw));
  const step = [1, 2, 5, 10].find((m) => m * power >= raw) * power;
  const from = Math.ceil(low / step - 1e-9);
  const to = Math.floor(high / step + 1e-9);
  return Array.from({ length: to - from + 1 }, (_, i) => Number(((from + i) * step).toPrecision(10)));
}

function axes(scale, width, height, words) {
  const right = width - MARGIN.right;
  const bottom = height - MARGIN.bottom;
  const middle = (MARGIN.top + bottom) / 2;
  const upright = label(12, middle, "middle", words.unit);
  upright.setAttribute("transform", `rotate(-90 12 ${middle})`);
  return [
    ...[...scale.yTicks.map(scale.y), bottom].map((y) => withAttributes(svg("line"), {
      class: "rule", x1: MARGIN.left, x2: right, y1: y, y2: y,
    })),
    ...scale.yTicks.map((tick) => label(MARGIN.left - 8, scale.y(tick) + 4, "end", Math.abs(tick) < 1e4 ? String(tick) : brief.format(tick))),
    ...scale.xTicks.map((tick) => label(scale.x(tick), bottom + 17, "middle", count(tick))),
    upright,
    label((MARGIN.left + right) / 2, height - 4, "middle", words.over),
  ];
}
