// The status page: draws what /api/events says, about once a second, and says so when it stops.
//
// Names and reasons come from peers. They enter the document as text nodes and attributes that
// hold text, never as markup: nothing in this file parses a string as HTML.

import { accuracy, apart, chart, drawRewards } from "./chart.js";
import { chat } from "./chat.js";
import { Connection } from "./connection.js";
import { drawControls, startControls } from "./controls.js";
import { drawEpisodes } from "./episodes.js";
import { experts } from "./experts.js";
import { drawHero } from "./hero.js";
import { drawOwnResults, drawResult } from "./result.js";
import {
  whole, NONE, count, plural, bytes, span, ago, share, byId, el, withAttributes, fill, setText, clean, shortPeer, namer, inUnit,
  inviteNames, withInviteNames, onlyServes,
} from "./text.js";
import { hasToken, withToken } from "./token.js";

// ---------------------------------------------------------------------------------------- words

const SYNC = {
  in_sync: { sign: "✓", words: () => "in sync" },
  behind: { sign: "↓", words: (f) => `${f.head_version - f.version} behind` },
  diverged: { sign: "!", words: () => "diverged" },
  fetching: { sign: "⋯", words: () => "fetching" },
  empty: { sign: "○", words: () => "empty" },
};

/** What can become of a token: its key in the ledger, its CSS class and its label. */
const FATES = [
  ["merged", "merged", "Merged into the model"],
  ["pending", "pending", "Waiting to be merged"],
  ["rejected", "rejected", "Not taken"],
  ["lost", "lost-part", "Lost"],
];

// --------------------------------------------------------------------------------------- pieces

const isFlagged = (status, peer) => Boolean(status.defences?.named.some((member) => member.peer === peer));

/** Draws the figures that the node has formatted for a card, followed by `extra` ones. */
function drawCard(status, card, extra = []) {
  const list = byId(card);
  fill(list, [...(status.figures[card] || []), ...extra].map(list.classList.contains("facts") ? fact : tile));
}

function tile({ label, text, note = "", tone }) {
  return el("div", "", el("dt", "", label), el("dd", tone, text ?? NONE), el("dd", "note", note));
}

function fact({ label, text, note, tone, title }) {
  const row = el("div", "", el("dt", "", label), el("dd", tone, text ?? NONE, note ? el("span", "note", ` ${note}`) : null));
  return title ? withAttributes(row, { title }) : row;
}

function drawSetup(status) {
  const { files } = status;
  byId("setup-card").hidden = !status.figures.setup;
  drawCard(status, "setup");
  byId("data-notes").hidden = !files.data_notes.length;
  fill(byId("data-notes"), files.data_notes.map((note) => el("li", "soft", note)));
}

function drawHeadline(status) {
  byId("headline").hidden = onlyServes(status) && !status.result;
  drawCard(status, "headline");
}

function drawMembers(status) {
  const silent = status.members.filter((m) => !m.alive && !m.has_left).length;
  const here = plural(status.members.filter((m) => m.alive && !m.is_loading).length, "member");
  setText("members-why", status.disagreement
    ? "Each member averages its model with those of its partners."
    : "The members take turns merging everybody’s updates.");
  byId("members-why").hidden = status.state === "finished";
  setText("members-sum", silent ? `${here}, ${count(silent)} silent` : here);
  const invited = inviteNames(status);
  // This key sorts this node first, then the members that are alive and ready, and then by name.
  const order = (m) => `${[!m.is_self, !m.alive, !m.ready].map(Number).join("")}${invited.get(m.peer) ?? clean(m.name)} ${m.peer}`;
  const sorted = [...status.members].sort((a, b) => (order(a) < order(b) ? -1 : 1));
  const paths = new Map(status.network.paths.map((path) => [path.peer, path]));
  // Only the bootstrap peer has accounts. They also cover members that send no heartbeats yet.
  const accounts = new Map((status.overview?.accounts ?? []).filter((each) => !each.is_revoked).map((each) => [each.peer, each]));
  const newcomers = [...accounts.values()]
    .filter(({ peer, is_joining: isJoining, obstacle }) => (isJoining || obstacle) && !sorted.some((m) => m.peer === peer))
    .map((account) => ({
      ...account, alive: false, is_self: false, is_synchronizer: false, has_left: !account.is_joining, last_heard_s: account.last_seen_s,
    }));
  const listed = [...newcomers, ...sorted];
  const isOver = status.state === "finished";
  const rows = listed.map((member) => memberRow(
    { ...member, isOver }, invited.get(member.peer), isFlagged(status, member.peer), status.run.unit, paths.get(member.peer), accounts.get(member.peer)));
  const unlisted = status.num_members - sorted.length;
  if (unlisted > 0) rows.push(el("li", "empty", `and ${count(unlisted)} more`));
  if (!isOver && !listed.some((m) => !m.is_self)) rows.push(el("li", "empty", "Nobody else has been found yet."));
  fill(byId("members"), rows);
}

// Counts the same tokens as the run's progress bar.
function speedOf(member, unit) {
  return member.tokens_per_s === null ? "" : `${count(member.tokens_per_s)} ${unit}s/s`;
}

function memberRow(member, invited, isFaulty, unit, path, account) {
  const [tone, label] = isFaulty ? ["bad", "faulty"] : memberState(member, account);
  const speed = member.alive ? speedOf(member, unit) : "";
  const heard = member.is_self || member.last_heard_s === null ? "" : `heard ${ago(member.last_heard_s)}`;
  const way = path && !member.has_left && clean(path.words, 240);
  const row = el("li", member.alive || account?.is_joining ? "" : "away",
    el("span", "name",
      el("bdi", "", invited || clean(member.name) || shortPeer(member.peer)),
      member.is_self && el("span", "tag", "this node"),
      member.is_synchronizer && !member.isOver && el("span", "tag accent", "merges")),
    el("span", "right", el("span", `tag ${tone}`, label)),
    el("span", "soft", origin(member, invited, [heard, way].filter(Boolean).join(" · "))),
    el("span", "right soft", speed),
    Boolean(account?.stage) && el("span", "stage", [account.stage, account.obstacle ?? account.download ?? account.work].filter(Boolean).join(": ")));
  return withAttributes(row, { title: member.peer });
}

/** A member can take any name, so its id is shown unless the name is that already. */
function origin({ peer, name, invite_name: invite }, invited, more = "") {
  const own = name !== peer.slice(-8) && clean(name);
  const facts = invited
    ? [shortPeer(peer), own && own !== invited && `calls itself \u2068${own}\u2069`]
    : [own && shortPeer(peer), invite && `invite ${clean(invite)}`];
  return [...facts, more].filter(Boolean).join(" · ");
}

function memberState(member, account) {
  if (account?.is_joining) return account.obstacle ? ["warn", "stuck"] : ["", "joining"];
  if (!member.alive) return ["", member.has_left ? "away" : "silent"];
  if (member.is_loading) return ["", "loading"];
  if (member.isOver && !member.versions_behind) return ["good", "finished"];
  if (!member.ready) return ["warn", "not ready"];
  if (member.versions_behind === null) return ["", "unknown"];
  if (member.versions_behind > 0) return ["warn", `${count(member.versions_behind)} behind`];
  return ["good", "in sync"];
}

function drawAccounts(status) {
  const { accounts = [], num_accounts: known = 0 } = status.overview || {};
  const invited = inviteNames(status);
  byId("accounts-card").hidden = !known;
  setText("accounts-sum", `${known > accounts.length ? `${accounts.length} of ` : ""}${plural(known, "member")}`);
  fill(byId("accounts"), accounts.map((account) => withAttributes(el("li", "",
    el("span", "name",
      el("bdi", "", invited.get(account.peer) || clean(account.name) || shortPeer(account.peer)),
      account.is_revoked && el("span", "tag warn", "revoked"),
      isFlagged(status, account.peer) && el("span", "tag bad", "faulty")),
    el("span", "right", whole.format(account.tokens_merged)),
    el("span", "soft", origin(account, invited.get(account.peer))),
    el("span", "right soft", account.last_seen_s === null ? "" : `seen ${ago(account.last_seen_s)}`)), { title: account.peer })));
}

function drawAccess(status) {
  const { access, defences } = status;
  byId("access-card").hidden = !access;
  if (!access) return;
  setText("access-why", access.words);
  fill(byId("via"), access.join_command
    ? [el("p", "soft", "For newcomers whose invite reaches nobody, with that invite in place of INVITE:"),
       el("code", "command", access.join_command),
       el("p", "soft", `Who can use it: ${access.join_audience}.`)]
    : [el("p", "soft", "This node knows no address at which a newcomer could reach it.")]);
  const refused = [
    ...Object.entries(access.refusals).map(([reason, n]) => [`not admitted: ${reason}`, n]),
    ...Object.entries(status.refusals),
  ].sort(([, a], [, b]) => b - a);
  drawCard(status, "checks", [
    { label: "Audits of merges", text: defences ? defences.words : "off in this run", tone: defences?.audits.false ? "bad" : "" },
    { label: "Refused from others", text: count(refused.reduce((sum, [, n]) => sum + n, 0)) },
  ]);
  byId("refusals").hidden = !refused.length;
  fill(byId("refusals"), refused.map(([reason, n]) => el("li", "soft", el("bdi", "", reason), el("b", "", count(n)))));
}

function drawOrders(status) {
  byId("orders-card").hidden = !status.figures.rates;
  drawCard(status, "rates");
  const when = (s) => new Date(1000 * s).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "short" });
  const rows = (status.orders || []).map((order) => el("li", "",
    el("div", "soft", `Order ${order.number} · ${when(order.issued_at)}`), el("div", "", order.words)));
  fill(byId("orders"), rows.length ? rows : [el("li", "soft", "The owner has given no orders.")]);
}

function damageOf(fragment) {
  const what = `damaged in memory ${plural(fragment.damaged_times, "time")}`;
  return fragment.mended_s_ago === null ? what : `${what}, replaced ${ago(fragment.mended_s_ago)}`;
}

function drawFragments(status) {
  const inSync = status.fragments.filter((f) => f.state === "in_sync").length;
  const all = status.fragments.length;
  setText("fragments-sum", all ? `${inSync} of ${all} in sync` : "");
  byId("fragments-sum").className = `sum ${all && inSync === all ? "good" : "warn"}`;
  fill(byId("fragments"), status.fragments.map((fragment) => {
    const sync = SYNC[fragment.state];
    const cell = el("li", "",
      el("div", "head", el("span", "", `fragment ${fragment.index}`), el("span", "sign", sync.sign)),
      el("div", "version", fragment.state === "empty" ? NONE : `v${fragment.version}`),
      el("div", "words", sync.words(fragment)),
      ...(fragment.damaged_times ? [el("div", "words", damageOf(fragment))] : []),
      el("code", "", fragment.digest === null ? NONE : fragment.digest.slice(0, 10)));
    return withAttributes(cell, {
      "data-state": fragment.state,
      "title": `${whole.format(fragment.num_values)} values, ${plural(fragment.local_steps, "local step")} `
        + `since version ${fragment.version}; newest known version ${fragment.head_version}`,
    });
  }));
}

function drawRounds(status) {
  const [name, named] = [namer(status), withInviteNames(status)];
  const rows = status.rounds.map((round) => {
    const took = round.duration_s === null ? "" : ` · took ${span(round.duration_s)}`;
    const who = round.contributors.map(name).join(", ") || "nobody";
    return el("li", "",
      el("div", "line",
        el("span", `tag ${["merged", "mixed"].includes(round.outcome) ? "good" : "warn"}`, round.outcome),
        el("b", "", `Fragment ${round.fragment}, v${round.version}`),
        el("span", "soft", ago(round.seconds_ago))),
      el("div", "", named(round.reason)),
      el("div", "soft", `from ${who} · by ${name(round.synchronizer)}${took} · term ${round.term}.${round.attempt}`));
  });
  fill(byId("rounds"), rows.length ? rows : [el("li", "empty", "No round has closed since this node started.")]);
}

function drawPacing(status) {
  const { pacing } = status;
  byId("pacing-card").hidden = pacing === null;
  if (pacing === null) return;
  setText("pacing-policy", pacing.policy);
  setText("pacing-sentence", pacing.sentence);
  const percent = (x) => (x === null ? NONE : `${(100 * x).toFixed(0)} %`);
  const bound = (b) => `${span(b.bound_s)} for 95 % (held for ${percent(b.coverage)}), ${percent(b.late)} late`;
  const served = pacing.target_s === null
    ? [["Served here", "no answer times reported yet"]]
    : [[pacing.per_token ? "Per token, at most" : "Answers, at most", span(pacing.target_s)],
       ["Without a merge", bound(pacing.quiet)],
       ["During a merge", bound(pacing.syncing)],
       ["Learnt from", `${plural(pacing.answers_total, "answer")}, anew ${plural(pacing.relearned, "time")}`]];
  const pressure = Object.entries(pacing.pressure).map(([name, x]) => `${name} ${percent(x)}`).join(" · ");
  fill(byId("pacing"), [["Pressure", pressure], ...served].map(([label, text]) => fact({ label, text })));
}

function drawLedger(status) {
  const { tokens } = status;
  byId("ledger-card").hidden = !tokens;
  byId("rounds-card").className = tokens ? "card wide" : "card full";
  if (!tokens) return;
  const amounts = {
    merged: tokens.merged, pending: tokens.pending, rejected: tokens.rejected_total, lost: tokens.lost_total,
  };
  setText("ledger-sum", tokens.adds_up ? "✓ adds up" : "! does not add up");
  byId("ledger-sum").className = `sum ${tokens.adds_up ? "good" : "bad"}`;
  const bar = byId("ledger-bar");
  if (!bar.childElementCount) bar.append(...FATES.map(([, className]) => el("i", className)));
  FATES.forEach(([fate], i) => {
    bar.children[i].style.width = `${tokens.processed ? (100 * amounts[fate]) / tokens.processed : 0}%`;
    bar.children[i].hidden = !amounts[fate];
  });
  const lines = FATES.map(([fate, className, words]) => el("div", className,
    el("i", ""), el("dt", "", words),
    el("dd", "", count(amounts[fate])), el("dd", "soft", share(amounts[fate], tokens.processed)),
    ...Object.entries(fate in { rejected: 1, lost: 1 } ? tokens[fate] : {}).map(([reason, n]) => (
      el("dd", "reason soft", `${count(n)} ${reason}`)))));
  fill(byId("ledger"), lines);
}

const speedSamples = [];

function drawRollouts(status) {
  const { rollouts } = status;
  byId("rollouts-card").hidden = !rollouts;
  if (!rollouts) return;
  setText("rollouts-sum", rollouts.state === "serving" ? "" : rollouts.state);
  drawCard(status, "rollouts");
}

/** In a run that learns from rollouts: the step that this node hands out, and who gave what. */
function drawDispatching(status) {
  const { dispatching } = status;
  byId("dispatching-card").hidden = !dispatching;
  if (!dispatching) return;
  const { step, trajectories, workers } = dispatching;
  const nameOf = namer(status);
  setText("dispatching-sum", step === null ? "" : `step ${whole.format(step)}, ${dispatching.phase}`);
  setText("dispatching-why", step === null
    ? "Another node hands out the turns of this step; it is the synchronizer's job."
    : "This node hands out the turns of this step, checks what comes back, and shares it out.");
  const total = Object.values(trajectories).reduce((sum, n) => sum + n, 0);
  drawCard(status, "dispatching", [{
    label: "Trajectories ended",
    text: total ? `${count(trajectories.ended || 0)} of ${count(total)}` : null,
    note: total ? `${count(trajectories.generating || 0)} generating, ${count(trajectories.waiting || 0)} waiting` : "",
  }]);
  fill(byId("dispatched"), workers.map((worker) => el("li", "",
    el("span", "name", el("bdi", "", nameOf(worker.peer))),
    el("span", "soft", dispatchedWords(worker)))));
}

function dispatchedWords(worker) {
  const words = [`${plural(worker.turns, "turn")}, ${plural(worker.tokens, "token")}`];
  if (typeof worker.token_share === "number") words.unshift(`${share(worker.token_share, 1)} of all tokens`);
  if (worker.cached_share !== null) words.push(`${share(worker.cached_share, 1)} of prompts cached`);
  if (worker.last_problem) words.push(clean(worker.last_problem));
  return words.join(" · ");
}

function drawTraffic(status) {
  const { traffic } = status;
  const limit = traffic.upload_limit_bytes_per_s;
  const up = rate("sent_bytes", traffic) + (limit === null ? "" : `, bodies at most ${bytes(limit)}/s`);
  const down = rate("received_bytes", traffic);
  speedSamples.push({ at: performance.now(), ...traffic });
  while (speedSamples.length > 6) speedSamples.shift();
  fill(byId("traffic"), [["↑ Sent", traffic.sent_bytes, up], ["↓ Received", traffic.received_bytes, down]].map(
    ([label, total, note]) => tile({ label, text: bytes(total), note })));
  const kinds = Object.entries(traffic.by_kind).sort(
    ([, a], [, b]) => b.sent_bytes + b.received_bytes - a.sent_bytes - a.received_bytes);
  byId("kinds").parentElement.hidden = !kinds.length;
  fill(byId("kinds"), kinds.map(([kind, n]) => el("tr", "",
    el("td", "", kind), el("td", "", bytes(n.sent_bytes)), el("td", "", bytes(n.received_bytes)))));
}

function rate(direction, traffic) {
  const first = speedSamples[0];
  if (!first || traffic[direction] < first[direction]) {
    speedSamples.length = 0;
    return "measuring";
  }
  const seconds = (performance.now() - first.at) / 1000;
  return `${bytes((traffic[direction] - first[direction]) / Math.max(seconds, 0.5))}/s now`;
}

function drawEvents(status) {
  const named = withInviteNames(status);
  const rows = status.events.map((event) => (
    el("li", "", el("span", "soft", ago(event.seconds_ago)), el("span", "", named(event.text)))));
  fill(byId("events"), rows.length ? rows : [el("li", "empty", status.is_redacted ? "The events need the token." : "Nothing yet.")]);
}

function drawFrame(status) {
  for (const each of document.querySelectorAll("[data-words]")) fill(each, [new Text(inUnit(each.dataset.words, status.run))]);
  byId("page").classList.toggle("bare", !status.fragments.length);
  byId("page").classList.toggle("has-tokens", status.tokens?.processed > 0);
  byId("locked").hidden = !status.is_redacted;
  byId("wrong-token").hidden = !hasToken;
  byId("on").hidden = !status.run.name;
  setText("run-name", clean(status.run.name));
  setText("node-name", status.overview ? "the owner’s machine" : clean(status.node_name));
  setText("versions", `p2pdiloco ${status.app_version}, protocol ${status.protocol_version}`);
  setText("peer-id", status.peer_id);
  setText("run-id", status.run.id.slice(0, 16));
}

// ---------------------------------------------------------------------------------------- whole

function draw(status) {
  drawFrame(status);
  drawHero(status);
  drawControls(status);
  drawSetup(status);
  drawHeadline(status);
  drawResult(status);
  drawOwnResults(status);
  chart.show(status);
  drawRewards(status);
  accuracy.show(status);
  experts.show(status);
  drawCard(status, "experts");
  apart.show(status);
  drawMembers(status);
  drawAccounts(status);
  drawAccess(status);
  drawOrders(status);
  drawFragments(status);
  drawRounds(status);
  byId("plan-card").hidden = !status.figures.plan;
  drawCard(status, "plan");
  drawPacing(status);
  drawLedger(status);
  chat.show(status);
  drawEpisodes(status);
  drawRollouts(status);
  drawDispatching(status);
  drawTraffic(status);
  drawCard(status, "machine");
  drawEvents(status);
}

byId("json").href = withToken("/api/status");
chart.start();
accuracy.start();
experts.start();
apart.start();
chat.start();
const connection = new Connection(draw);
startControls(connection);
connection.start();
