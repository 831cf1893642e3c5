// Pause, resume, leave and the limits. The node checks every text; its answer is shown as text.

import { announce } from "./hero.js";
import { byId, bytes, onlyServes, setText } from "./text.js";
import { withToken } from "./token.js";

const ANSWER_MS = 30000;
const LIMITS = {
  upload: (text) => `upload ${text}`,
  memory: (text) => `memory ${text}`,
  threads: (text) => `threads ${text}`,
  hours: (text) => `hours ${text}`,
  traffic: (text) => `traffic ${text}`,
  writes: (text) => `writes ${text}`,
  on_battery: () => "not on battery",
};

const field = (key) => byId("limits-form").elements[key];
const read = (key) => (field(key).type === "checkbox" ? (field(key).checked ? "no" : null) : field(key).value.trim() || null);

/** The limits that the person has edited and not saved; updates leave their fields alone. */
const edited = new Set();
let isBusy = false;
let hasLeft = false;
let isCutOff = false;
let isOwners = false;
let directory = "";

export function startControls(connection) {
  connection.onOpen = () => setText("control-error", "");
  for (const button of document.querySelectorAll("[data-pause]")) {
    button.addEventListener("click", () => act("pause", { until: button.dataset.pause || null }));
  }
  onSubmit("pause-until", () => act("pause", { until: byId("pause-time").value }));
  byId("resume").addEventListener("click", () => act("resume", {}));
  byId("leave").addEventListener("click", () => byId("leave-dialog").showModal());
  byId("leave-cancel").addEventListener("click", () => byId("leave-dialog").close());
  byId("leave-confirm").addEventListener("click", async () => {
    byId("leave-dialog").close();
    if (!await act("leave", {})) return;
    hasLeft = true;
    byId("controls").hidden = true;
    connection.expectEnd(showLeft);
  });
  byId("limits-form").addEventListener("input", ({ target }) => {
    edited.add(target.name);
    showLimitError(target.name, "");
    setText("limits-note", "Not saved yet.");
  });
  onSubmit("limits-form", saveLimits);
}

export function drawControls(status) {
  // The owner's node leaves only with its command.
  const { control } = status;
  isOwners = Boolean(status.overview);
  byId("leave").hidden = isOwners;
  const isDone = status.state === "finished" && !onlyServes(status);
  byId("controls").hidden = !control || hasLeft || isDone || status.is_redacted;
  directory = status.directory || directory;
  setText("leave-directory", directory || "its directory");
  isCutOff = status.findings.some(({ cause }) => cause === "cut_off");
  if (control) draw(control);
}

function draw({ pause, limits, threads, traffic_bytes: used }) {
  setText("pause-label", isOwners ? "Pause this machine" : "Pause");
  byId("own-pause").hidden = !(isOwners && pause);
  setText("own-pause", pause ? `This machine neither trains nor evaluates. ${pause.sentence}` : "");
  const canResume = pause || isCutOff;
  if (!canResume && document.activeElement === byId("resume")) document.querySelector("[data-pause]").focus();
  byId("resume").hidden = !canResume;
  setText("resume", !pause ? "Train alone" : pause.cause === "asked" ? "Resume" : "Resume now");
  const inForce = Object.entries(LIMITS).filter(([key]) => limits[key]).map(([key, words]) => words(limits[key]));
  setText("limits-sum", inForce.join(" · ") || "none");
  setText("traffic-used", `${bytes(used)} used ${limits.traffic ? "in this period" : "today"}.`);
  setText("threads-used", `In use: ${threads}.`);
  for (const key of Object.keys(LIMITS).filter((each) => !edited.has(each))) {
    const input = field(key);
    if (input.type === "checkbox") input.checked = limits[key] === "no";
    else if (input.value !== (limits[key] ?? "")) input.value = limits[key] ?? "";
  }
}

function showLeft() {
  hasLeft = false;
  announce({
    cause: "left",
    label: "Left",
    tone: "idle",
    headline: "This node has left the run.",
    advice: `Nothing was deleted from ${directory || "its directory"}. To come back, run p2pdiloco join.`,
  });
  for (const id of ["progress", "problems", "flagged"]) byId(id).replaceChildren();
  byId("page").classList.add("bare");
  byId("setup-card").hidden = true;
  document.title = "Left · p2pdiloco";
}

function onSubmit(id, handle) {
  byId(id).addEventListener("submit", (event) => {
    event.preventDefault();
    handle();
  });
}

async function act(action, fields) {
  setText("control-error", "");
  const { control, error = "" } = await post(action, fields);
  setText("control-error", error);
  if (control) draw(control);
  return Boolean(control);
}

async function saveLimits() {
  const sent = Object.fromEntries([...edited].map((key) => [key, read(key)]));
  setText("limits-note", "Saving.");
  const { control, error } = await post("limits", sent);
  for (const key of Object.keys(LIMITS)) showLimitError(key, "");
  if (control) {
    for (const [key, text] of Object.entries(sent)) if (read(key) === text) edited.delete(key);
    draw(control);
    const outcome = control.problem ? "In force, but the disk has not taken it." : "Saved.";
    setText("limits-note", edited.size ? "Not saved yet." : outcome);
    return;
  }
  const [, name = "", why] = error.match(/^([a-z_-]+): (.*)$/s) || [];
  const key = name.replace(/^--/, "").replace("-", "_");
  const isOfField = Object.hasOwn(LIMITS, key);
  setText("limits-note", isOfField ? "Nothing was saved." : error);
  if (!isOfField) return;
  showLimitError(key, why);
  field(key).focus();
}

function showLimitError(key, text) {
  setText(`${key}-error`, text);
  field(key).setAttribute("aria-invalid", Boolean(text));
}

/** Resolves to the node's new `control`, or to an `error` in words. One request goes at a time. */
async function post(action, fields) {
  if (isBusy) return { error: "The node has not answered the last request yet." };
  isBusy = true;
  byId("controls").setAttribute("aria-busy", true);
  try {
    const response = await fetch(withToken(`/api/${action}`), {
      method: "POST",
      headers: { "Content-Type": "application/json", "X-P2PDiloco": "1" },
      body: JSON.stringify(fields),
      signal: AbortSignal.timeout(ANSWER_MS),
    });
    const answer = await response.json();
    return response.ok ? { control: answer } : { error: String(answer.error) };
  } catch {
    return { error: "The node did not answer. Try again in a moment." };
  } finally {
    isBusy = false;
    byId("controls").setAttribute("aria-busy", false);
  }
}
