// What a finished run has given, for its owner. Prompts and answers enter as text nodes only.

import { byId, el, fill, setText } from "./text.js";

export function drawResult({ overview, run }) {
  const { comparison, comparison_problem: problem, earlier_model: earlier, samples = [] } = overview?.evaluation ?? {};
  const sentences = [comparison, earlier].filter(Boolean).map((each) => `${each[0].toUpperCase()}${each.slice(1)}.`);
  byId("result-card").hidden = !sentences.length;
  if (!sentences.length) return;
  setText("result-loss", sentences.join(" "));
  setText("result-why", problem || (samples.length ? `Prompts of the ${run.scored_on === "training-set" ? "training" : "held-out"} data, with the likeliest answer of each model.` : ""));
  fill(byId("samples"), samples.map(({ prompt, before, after }) => el("dl", "",
    part("Prompt", "read", { text: prompt }), part("Before training", "written", before), part("After training", "written", after))));
}

function part(title, className, { text, is_cut: isCut = false }) {
  return el("div", className,
    el("dt", "", title, isCut && el("span", "tag warn", "cut at a limit")),
    el("dd", "", visible(text.trim()) || el("i", "soft", "nothing")));
}

/** Writes control characters and those that reorder text as escapes. */
const visible = (text) => text.replace(/(?![\n\t]|\r\n)[\p{Cc}\p{Bidi_Control}]/gu,
  (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`);
