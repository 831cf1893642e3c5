// The box in which a person tries the model: a chat if it has a template, else a continuation.
// What the model writes enters as text nodes only.

import { plural, byId, el, onlyServes, setText, whole } from "./text.js";

const ANSWER_TOKENS = 256;
const TEMPERATURE = 0.7; // for a model whose export names none

export const chat = {
  model: null,
  isLooking: false,
  isServing: false,
  isPaused: false,
  hasHadWorker: false,
  messages: [],
  running: null,

  start() {
    byId("chat-form").addEventListener("submit", (event) => {
      event.preventDefault();
      if (this.running) this.running.abort();
      else this.ask();
    });
    byId("chat-text").addEventListener("keydown", (event) => {
      if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
      event.preventDefault();
      this.ask();
    });
    byId("chat-clear").addEventListener("click", () => this.clear());
  },

  show(status) {
    const { rollouts, learning, run, overview } = status;
    // The owner's node has no learner during a pause, but a chat that was open stays so.
    this.isPaused = Boolean(status.control?.pause);
    this.hasHadWorker ||= Boolean(rollouts);
    const waits = this.isPaused && this.hasHadWorker;
    const cannotGenerate = (Boolean(overview && !overview.has_learner) && !waits) || onlyServes(status);
    byId("chat-card").hidden = cannotGenerate || !run.generates_text;
    this.isServing = rollouts?.state === "serving";
    setText("chat-sum", this.isServing ? `version ${whole.format(rollouts.policy_version)}` : "");
    if (!rollouts) this.model = null;
    if (this.isServing && !this.model) this.look();
    const hasWorker = Boolean(rollouts || learning || waits);
    setText("chat-command", `p2pdiloco ${overview ? "train" : "join"} --serve${status.state === "finished" ? " --stay" : ""}`);
    byId("chat-off").hidden = hasWorker;
    for (const id of ["chat-why", "chat-log", "chat-form"]) byId(id).hidden = !hasWorker;
    this.draw();
  },

  /** Asks what kind of model it is. After a failure, the next status asks again. */
  async look() {
    if (this.isLooking) return;
    this.isLooking = true;
    try {
      [this.model] = (await (await request("/v1/models")).json()).data;
      this.tell("");
    } catch (error) {
      this.tell(error.message, "bad");
    }
    this.isLooking = false;
    this.draw();
  },

  draw() {
    const isReady = this.isServing && this.model;
    const chats = this.model?.chats;
    const why = chats ? "Chat with the model as it is trained so far." : "Begin a text, and the model continues it, as it is trained so far.";
    const whyNot = this.isPaused ? "The model does not answer while this machine is paused." : "The worker that generates text is starting.";
    setText("chat-why", isReady ? why : whyNot);
    setText("chat-send", this.running ? "Stop" : chats ? "Send" : "Continue");
    byId("chat-text").placeholder = chats ? "Your message" : "The start of a text";
    byId("chat-send").disabled = !isReady && !this.running;
    byId("chat-clear").hidden = !byId("chat-log").childElementCount;
  },

  tell(text, tone = "") {
    setText("chat-note", text);
    byId("chat-note").className = `soft ${tone}`;
  },

  clear() {
    this.running?.abort();
    this.messages = [];
    byId("chat-log").replaceChildren();
    this.tell("");
    this.draw();
  },

  async ask() {
    const text = byId("chat-text").value;
    if (this.running || !this.isServing || !this.model || !text.trim()) return;
    const { chats } = this.model;
    if (!chats) this.clear();
    const { messages } = this;
    const asked = { role: "user", content: text };
    const [answer, version] = [new Text(), el("small", "")];
    const rows = chats
      ? [el("dt", "", "You"), el("dd", "read", text), el("dt", "", "Model", version), el("dd", "written", answer)]
      : [el("dt", "", "Text", version), el("dd", "read", text, el("span", "written", answer))];
    byId("chat-log").append(...rows);
    if (chats) byId("chat-text").value = "";
    await this.stream(chats ? { messages: [...messages, asked] } : { prompt: text }, answer, version);
    if (answer.data) {
      messages.push(asked, { role: "assistant", content: answer.data });
    } else {
      rows.forEach((row) => row.remove());
      byId("chat-text").value ||= text;
    }
    this.draw();
  },

  async stream(question, answer, version) {
    const versions = [];
    this.running = new AbortController();
    this.tell("Writing…");
    this.draw();
    const sampling = this.model?.temperature === null ? { temperature: TEMPERATURE } : {};
    try {
      const response = await request(question.messages ? "/v1/chat/completions" : "/v1/completions", {
        method: "POST",
        headers: { "Content-Type": "application/json" },
        body: JSON.stringify({ ...question, ...sampling, max_tokens: ANSWER_TOKENS, fit: true, stream: true }),
        signal: this.running.signal,
      });
      for await (const { choices: [choice], usage } of events(response)) {
        answer.appendData(choice.text ?? choice.delta.content);
        versions.push(...choice.policy_versions);
        if (versions.length) version.textContent = `v${[...new Set([versions[0], versions.at(-1)])].join("–")}`;
        byId("chat-log").scrollTop = byId("chat-log").scrollHeight;
        const cut = choice.finish_reason === "length" ? ", cut at the limit" : "";
        if (usage) this.tell(`${plural(usage.completion_tokens, "token")}${cut}`);
      }
    } catch (error) {
      if (error.name === "AbortError") this.tell("");
      else this.tell(`No whole answer: ${error.message}`, "bad");
    }
    this.running = null;
  },
};

async function request(path, options) {
  const response = await fetch(path, options);
  if (!response.ok) throw new Error((await response.json()).error.message);
  return response;
}

/** The documents of a stream of server-sent events, up to its `[DONE]`. */
async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
    const frames = (rest + piece.value).split("\n\n");
    rest = frames.pop();
    for (const data of frames.map((frame) => frame.slice("data: ".length))) {
      if (data === "[DONE]") return;
      const event = JSON.parse(data);
      if (event.error) throw new Error(event.error.message);
      yield event;
    }
  }
  throw new Error("the node has closed the connection");
}
