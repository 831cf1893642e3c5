// The recent episodes of an RL run. What a model or an environment wrote enters as text nodes only.

import { whole, plural, byId, el, fill } from "./text.js";

const rewards = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

export function drawEpisodes(status) {
  byId("episodes-card").hidden = !status.learning || status.is_redacted;
  if (byId("episodes-hold").checked) return;
  const rows = status.recent_episodes.map(row);
  fill(byId("episodes"), rows.length ? rows : [el("li", "empty", status.overview ? "No episode has been merged yet." : "This node has had no share yet.")]);
}

function row({ step, trajectory, reward, is_cut: isCut, turns }) {
  return el("li", "",
    el("div", "line",
      reward === null ? el("span", "tag bad", "failed, no reward") : el("span", "tag accent", `reward ${rewards.format(reward)}`),
      isCut && el("span", "tag warn", "cut at a limit"),
      el("span", "soft", `step ${whole.format(step)} · trajectory ${trajectory}`)),
    el("dl", "said", ...turns.flatMap((turn, i) => {
      const skipped = i ? turn.number - turns[i - 1].number - 1 : 0;
      return [
        ...(skipped ? said("gap", "", `${plural(skipped, "turn")} left out`) : []),
        ...said("read", i ? "Reply" : "Prompt", turn.prompt.trim()),
        ...said("written", "Model", turn.answer.trimEnd()),
      ];
    })));
}

const said = (className, who, text) => [el("dt", "", who), el("dd", className, text)];
