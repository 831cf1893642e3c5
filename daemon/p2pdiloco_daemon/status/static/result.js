// What a finished run has given. Names, prompts and answers enter as text nodes only.

import { NONE, byId, capitalized, clean, count, el, fill, setText } from "./text.js";

export function drawResult({ overview, result, run, general }) {
  // Only the owner has answers to prompts from the data.
  const { comparison, comparison_problem: problem, earlier_model: earlier, samples = [] } = overview?.evaluation ?? result ?? {};
  const sentences = [comparison, earlier, general?.words].filter(Boolean).map(sentence);
  byId("result-card").hidden = !sentences.length;
  if (!sentences.length) return;
  setText("result-loss", sentences.join(" "));
  fill(byId("result-warnings"), general?.warning ? [el("li", "warn", sentence(general.warning))] : []);
  const kinds = [
    samples.length && `prompts of the ${run.scored_on === "training-set" ? "training" : "held-out"} data`,
    general?.sample && "a general prompt",
  ].filter(Boolean);
  setText("result-why", problem || (kinds.length ? sentence(`${kinds.join(" and ")}, with the likeliest answer of each model`) : ""));
  fill(byId("samples"), [...samples.map((each) => sample("Prompt", each)), ...(general?.sample ? [sample("General prompt", general.sample)] : [])]);
}

function sample(title, { prompt, before, after, earlier }) {
  const trained = earlier ? [["Best model, exported", earlier], ["Final model", after]] : [["After training", after]];
  return el("dl", earlier ? "three" : "", part(title, "read", { text: prompt }),
    ...[["Before training", before], ...trained].map(([model, answer]) => part(model, "written", answer)));
}

export function drawOwnResults({ results = [], run }) {
  byId("own-results-card").hidden = !results.length;
  if (!results.length) return;
  setText("own-results-accuracy", capitalized(run.accuracy_name));
  fill(byId("own-results"), results.map((row) => el("tr", "",
    el("td", "", el("bdi", "", clean(row.member)), row.note && el("p", "soft", sentence(row.note))),
    el("td", "", change(row.loss_before, row.loss, (loss) => loss.toFixed(3))),
    el("td", "", change(row.accuracy_before, row.accuracy, (share) => `${Math.round(100 * share)}\u00a0%`)),
    el("td", "", count(row.num_examples)))));
  const warnings = results.map((row) => row.warning).filter(Boolean);
  fill(byId("own-results-warnings"), warnings.map((text) => el("li", "warn", sentence(visible(text)))));
}

function change(before, after, format) {
  if (after === null) return NONE;
  return `${before === null ? "?" : format(before)} → ${format(after)}`;
}

const sentence = (text) => `${capitalized(text)}.`;

function part(title, className, { text, is_cut: isCut = false }) {
  return el("div", className,
    el("dt", "", title, isCut && el("span", "tag warn", "cut at a limit")),
    el("dd", "", visible(text.trim()) || el("i", "soft", "nothing")));
}

/** Writes control characters and those that reorder text as escapes. */
const visible = (text) => text.replace(/(?![\n\t]|\r\n)[\p{Cc}\p{Bidi_Control}]/gu,
  (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`);
