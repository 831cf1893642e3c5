// The event stream. Hidden tabs give their place up, and a lost one is tried again for ever.

import { byId, setText } from "./text.js";
import { withToken } from "./token.js";

const LOST_AFTER_MS = 4000;
const RETRY_MS = 500;
/** A node starts itself again to pause, to resume or to change a limit, and is silent meanwhile. */
const RESTART_MS = 15000;

export class Connection {
  /** Is called whenever the node answers again. */
  onOpen = () => {};
  #draw;
  #source = null;
  #heardAt = performance.now();
  #patienceMs = LOST_AFTER_MS;
  #isLost = false;
  #isFinished = false;
  #onEnd = null;

  constructor(draw) {
    this.#draw = draw;
  }

  start() {
    this.#open();
    setInterval(() => this.#watch(), RETRY_MS);
    document.addEventListener("visibilitychange", () => {
      this.#heardAt = performance.now();
      if (document.hidden) this.#close();
      else this.#open();
    });
  }

  /** The node is about to exit, or just has: that is no loss. */
  expectEnd(onEnd) {
    this.#onEnd = onEnd;
    if (this.#isLost) this.#ended();
  }

  #open() {
    this.#close();
    this.#source = new EventSource(withToken("/api/events"));
    this.#source.addEventListener("open", () => this.onOpen());
    this.#source.addEventListener("message", (event) => this.#heard(JSON.parse(event.data)));
    this.#source.addEventListener("bye", () => this.#lost("The node has stopped."));
    this.#source.addEventListener("error", () => this.#close());
  }

  #close() {
    if (this.#source) this.#source.close();
    this.#source = null;
  }

  #heard(status) {
    this.#isFinished = status.state === "finished" && !status.remaining;
    this.#heardAt = performance.now();
    this.#patienceMs = status.control ? RESTART_MS : LOST_AFTER_MS;
    this.#isLost = false;
    this.#show("live", "yes");
    this.#draw(status);
  }

  #lost(why) {
    this.#close();
    if (this.#isLost) return;
    this.#isLost = true;
    if (this.#isFinished || this.#onEnd) {
      this.#ended();
      return;
    }
    const time = new Date(Date.now() - (performance.now() - this.#heardAt)).toLocaleTimeString("en-GB");
    this.#show("lost", "no", `${why} This is what it said last, at ${time}. Trying to reach it again.`);
    document.title = "Connection lost · p2pdiloco";
  }

  #ended() {
    this.#show("stopped", "ended");
    this.#onEnd?.();
    this.#onEnd = null;
  }

  #show(word, live, banner = "") {
    byId("live").dataset.live = live;
    setText("live-word", word);
    byId("page").classList.toggle("stale", Boolean(banner));
    byId("lost").hidden = !banner;
    setText("lost", banner);
  }

  #watch() {
    if (document.hidden) return;
    const silentMs = performance.now() - this.#heardAt;
    if (!this.#isLost && silentMs > this.#patienceMs) this.#lost("The connection to the node is lost.");
    if (!this.#isLost && silentMs > LOST_AFTER_MS) this.#show("reconnecting", "soon");
    if (!this.#source) this.#open();
  }
}
