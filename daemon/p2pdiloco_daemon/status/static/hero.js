// The top of the page: what the node is doing and why, what is wrong, and how far its work is.

import { byId, capitalized, clean, el, fill, inviteNames, setText, shortPeer, withAttributes } from "./text.js";

// Further and older obstacles appear only in the list of members.
const OBSTACLES_MAX = 4;
const OBSTACLE_SHOWN_S = 3600;

/** Shows a finding of the node, or one of the page's own, as the foremost. */
export function announce({ cause, label, tone, headline, detail = "", advice = "" }) {
  Object.assign(byId("hero").dataset, { cause, tone });
  setText("state", label);
  fill(byId("sentence"), withCode(headline));
  for (const [id, text] of Object.entries({ detail, advice })) {
    byId(id).hidden = !text;
    fill(byId(id), withCode(text));
  }
}

export function drawHero(status) {
  const plain = { cause: status.state, label: status.state, tone: "idle", headline: status.sentence };
  const [first = plain, ...others] = status.findings;
  announce(first);
  document.title = `${first.label} · ${clean(status.run.name) || "p2pdiloco"}`;
  byId("follows").hidden = !status.follows || status.sentence.includes(status.follows);
  setText("follows", status.follows ?? "");
  drawOllama(status);
  drawModel(status);
  fill(byId("flagged"), (status.defences?.named || []).map((member) => el("li", "bad",
    el("b", "", member.words), el("div", "", remedy(status, member)))));
  fill(byId("problems"), [...others, ...faults(status), ...obstacles(status)].map(({ tone, headline, detail, advice }) => el("li", tone,
    el("b", "", ...withCode(headline)), detail ? ` ${detail}` : null, advice ? el("div", "", ...withCode(advice)) : null)));
  drawProgress(status);
}

/** Shows how a member gets the final model into Ollama. */
function drawOllama({ ollama, completion, remaining }) {
  byId("ollama").hidden = !(ollama && completion?.is_final) || Boolean(remaining);
  setText("ollama-words", ollama?.is_automatic ? "Once your terminal says that the model is in Ollama, chat with it:" : "Put the model into Ollama with");
  setText("ollama-command", ollama?.command ?? "");
}

/** Shows where the model is and how to try it, or else the command that exports it. */
function drawModel({ overview, result, completion, remaining, learner }) {
  const saved = overview?.saved_model;
  const command = saved?.folder ?? (remaining ? null : completion?.export_command);
  const exported = (overview?.evaluation ?? result)?.earlier_model ? "best" : "final";
  const toExport = completion?.is_final ? `Export the ${exported} model with` : "Until then, export the present model with";
  byId("export").hidden = !command;
  setText("export-words", saved ? "The model is in" : toExport);
  setText("export-command", command || "");
  // The node of a script does not wait for the result.
  byId("no-result").hidden = !completion?.is_final || Boolean(overview || result || remaining || learner.is_script);
  byId("model-hints").hidden = !saved?.hints.length;
  fill(byId("model-hints"), (saved?.hints ?? []).map((hint) => el("div", "", capitalized(hint))));
}

/** The nodes of a text whose commands stand between backticks. */
function withCode(text) {
  return (text || "").split(/`([^`]+)`/).map((part, i) => el(i % 2 ? "code" : "span", "", part));
}

function remedy(status, member) {
  if (member.is_self) return "Check this machine’s data, hardware and installation, and tell the run’s owner.";
  const isSafeToPaste = /^\w+$/.test(member.peer);
  return status.overview && isSafeToPaste ? `To remove it: p2pdiloco revoke ${member.peer}` : "";
}

function faults({ tokens, control }) {
  return [
    control?.problem && { tone: "warn", headline: "Pause and limits may not outlast a restart.", detail: control.problem },
    tokens && !tokens.adds_up && { tone: "bad", headline: "The token ledger does not add up.", advice: "Please report this as a bug." },
  ].filter(Boolean);
}

/** What holds up members and newcomers, which only the bootstrap peer knows. */
function obstacles(status) {
  const { accounts = [], refused_newcomers: refused = [] } = status.overview ?? {};
  const names = inviteNames(status);
  const isRecent = (each) => each.last_seen_s < OBSTACLE_SHOWN_S;
  const heldUp = accounts.filter((each) => each.obstacle && !each.is_revoked && isRecent(each));
  return [
    ...heldUp.map(({ peer, stage, obstacle, advice }) => (
      { tone: "warn", headline: `${names.get(peer) ?? shortPeer(peer)} is ${stage}:`, detail: `${obstacle}.`, advice })),
    ...refused.map((advice) => ({ tone: "warn", headline: "A newcomer was refused.", advice })),
  ].slice(0, OBSTACLES_MAX);
}

function drawProgress({ progress, completion, deadline, state }) {
  const isKnown = completion && state !== "fetching";
  const run = isKnown ? [{ ...completion, what: "Progress of the run", hasBar: completion.percent !== null }] : [];
  const due = deadline ? [{ what: "Deadline", words: deadline.words, hasBar: false }] : [];
  fill(byId("progress"), [...progress, ...run, ...due].map(({ what, words, percent, hasBar = true }) => el("li", "",
    el("span", "", what), el("span", "", words),
    hasBar && withAttributes(el("progress", ""), { "max": 100, "aria-label": what, ...(percent === null ? {} : { value: percent }) }))));
}
