// Draw the charts. Plotly interprets markup in labels, so it is given numbers but never a string from a peer.

import { byId, compact, compareNames, decimal, element, fill, integer, sentence, significant, unitOf } from "./text.js";

const CONFIG = { displayModeBar: false, showSendToCloud: false, showTips: false, responsive: true };
const ROUNDS_SHOWN = 32;
const CHANGES_SHOWN = 48;
const NUMBERS_SHOWN = 4;
const SITE_COLORS = [
  "#3b82f6", "#f97316", "#16a34a", "#a855f7", "#06b6d4", "#ec4899",
  "#a16207", "#84cc16", "#64748b", "#14b8a6", "#eab308", "#6366f1",
];
const drawn = new Map();
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

export function showCharts(status, isStale, isStalled) {
  const origin = status.finished || isStale ? "before the last status" : "ago";
  if (status.is_script_run && status.reported) showSelected(status.reported, status);
  else showLoss(status);
  showTraining(status, unitOf(status));
  showScores(status);
  showChanges(status);
  showSites(status, unitOf(status));
  showThroughput(status, origin, isStale, isStalled);
  showRounds(status, origin);
}

function plot(id, description, traces, { xaxis, yaxis, ...rest } = {}) {
  fill(`${id}-note`, description);
  byId(id).hidden = !traces;
  if (!traces || !window.Plotly) return;
  const isTouch = matchMedia("(pointer: coarse)").matches; // dragging must scroll the page
  const axis = { gridcolor: color("line"), zeroline: false, automargin: true, ticklabelstandoff: 4, fixedrange: isTouch };
  const layout = {
    margin: { l: 44, r: 12, t: 12, b: 40 },
    paper_bgcolor: color("card"),
    plot_bgcolor: color("card"),
    font: { family: "system-ui, sans-serif", size: 11, color: color("muted") },
    showlegend: false,
    hovermode: "x",
    dragmode: isTouch ? false : "zoom",
    uirevision: xaxis.title.text, // keeps the zoom across updates, unless the unit changes
    xaxis: { ...axis, ...xaxis },
    yaxis: { ...axis, ...yaxis },
    ...rest,
  };
  const key = JSON.stringify([traces, layout]);
  if (drawn.get(id) !== key) Plotly.react(byId(id), traces, layout, CONFIG);
  drawn.set(id, key);
}

const title = (text) => ({ title: { text, font: { size: 11 }, standoff: 8 } });
const line = (points, label) => ({
  x: points.map(([x]) => x),
  y: points.map(([, y]) => y),
  mode: points.length < 30 ? "lines+markers" : "lines",
  line: { color: color("accent"), width: 2 },
  marker: { size: 5 },
  hovertemplate: `${label}<extra></extra>`,
});

const numbered = (changes = []) =>
  changes.map((change, index) => ({ ...change, number: index + 1 })).slice(-CHANGES_SHOWN);

// A line for each rollback and amendment from `start` on. The newest have their numbers in the list of changes.
function marks({ changes }, start = 0) {
  const shown = numbered(changes).filter(({ tokens }) => tokens >= start);
  const toneOf = (kind) => color(kind === "rollback" ? "bad" : "muted");
  const lines = (kind) => ({
    type: "path",
    layer: "below",
    yref: "paper",
    path: shown.filter((each) => each.kind === kind).map(({ tokens }) => `M${tokens},0L${tokens},1`).join(""),
    line: { color: toneOf(kind), width: 1, dash: kind === "rollback" ? "solid" : "dot" },
  });
  return {
    shapes: [lines("amendment"), lines("rollback")].filter(({ path }) => path),
    annotations: shown.slice(-NUMBERS_SHOWN).map(({ tokens, kind, number }) => ({
      x: tokens, yref: "paper", y: 1, yshift: 7, yanchor: "middle", showarrow: false,
      text: `${number}`, font: { color: toneOf(kind), size: 10 },
    })),
  };
}

function showChanges({ changes }) {
  const item = ({ kind, number, text }) =>
    element("li", { "data-number": number, "data-tone": kind === "rollback" ? "bad" : "" }, sentence(text));
  fill("changes", ...numbered(changes).reverse().map(item));
  byId("changes-card").hidden = !changes?.length;
}

function showKey(id, names) {
  fill(id, ...names.map((name) => element("li", {}, element("bdi", {}, name))));
  [...byId(id).children].forEach((item, index) => item.style.setProperty("--site", SITE_COLORS[index]));
}

function showScores({ scores }) {
  const measured = new Set(scores.flatMap(([, row]) => Object.keys(row)));
  const names = [...measured].filter((name) => name !== "bits_per_byte").slice(0, SITE_COLORS.length);
  byId("scores-card").hidden = !names.length;
  showKey("score-names", names);
  const traces = names.map((name, index) => ({
    ...line(scores.filter(([, row]) => Object.hasOwn(row, name)).map(([commits, row]) => [commits, row[name]]), "%{y:.1%}"),
    line: { color: SITE_COLORS[index], width: 2 },
  }));
  plot("scores", "The share of right answers to the multiple-choice questions.", names.length && traces, {
    xaxis: { ...title("Commits"), rangemode: "nonnegative" },
    yaxis: { tickformat: ".1~%" },
  });
}

function showSites(status, unit) {
  const sites = status.sites.slice(0, SITE_COLORS.length);
  sites.sort((a, b) => compareNames(a.name, b.name) || a.peer.localeCompare(b.peer));
  byId("sites-card").hidden = !sites.length;
  showKey("sites", sites.map(({ name }) => name));
  const charts = [
    ["loss", "Training loss", {}],
    ["speed", `${unit} per second`, { rangemode: "tozero" }],
    ["rate", "Learning rate", { rangemode: "tozero", exponentformat: "e" }],
    ["norm", "Gradient norm, before clipping", { rangemode: "tozero" }],
  ];
  charts.forEach(([id, name, yaxis], index) => {
    const column = index + 1;
    const traces = sites.map(({ rows }, site) => ({
      ...line(rows.map((row) => [row[0], row[column]]), "%{y:.4~g}"),
      line: { color: SITE_COLORS[site], width: 1.5 },
    }));
    const isKnown = traces.some(({ y }) => y.some((value) => value !== null));
    const layout = { xaxis: { ...title(unit), rangemode: "nonnegative" }, yaxis, ...marks(status) };
    plot(`site-${id}`, isKnown ? name : `${name}: no learner reports it.`, isKnown && traces, layout);
  });
}

function timeAxis(seconds, origin) {
  const units = [[86400, "Days"], [3600, "Hours"], [60, "Minutes"]];
  const [unit, name] = units.find(([size]) => seconds > 3 * size) ?? [1, "Seconds"];
  return [unit, { ...title(`${name} ${origin}`), autorange: "reversed", rangemode: "tozero", hoverformat: ".1f" }];
}

function showLoss(status) {
  const { curve, heldout, rollback, learners, tokens_total: total, is_language_model: isText } = status;
  // A status without a curve has the loss by chain entry only.
  const points = curve.length ? curve.map((row) => row.slice(2)) : heldout;
  const bySite = learners.some((each) => each.heldout != null);
  const none = bySite ? "Each site measures its own; see the learners below." : "No held-out loss has been measured.";
  if (!points.length) return plot("loss", none);
  const [first, last] = [points[0], points.at(-1)].map(([, loss]) => (loss === null ? "not finite" : decimal(loss)));
  const start = byId("recent").checked ? points.at(-1)[0] / 2 : 0;
  const shown = points.filter(([x]) => x >= start);
  const at = curve.length && points.at(-1)[0];
  const lag = curve.length && at < 0.9 * total ? `, measured at ${compact(at)} of ${compact(total)} tokens` : "";
  const age = (curve.at(-1) ?? heldout.at(-1))[0] < rollback ? ", measured before the rollback" : lag;
  plot("loss", `${isText ? "Nats per token" : "Loss"}: first ${first}, latest ${last}${age}.`, [line(shown, "%{y:.4f}")], {
    xaxis: { ...title(curve.length ? "Tokens" : "Chain entry"), rangemode: "nonnegative" },
    ...(curve.length ? marks(status, start) : {}),
  });
}

function showSelected({ selected, maximize, curve }, status) {
  fill("loss-title", selected || "Selected metric");
  if (!curve.length) return plot("loss", selected ? "No learner has reported it." : "The run has none.");
  const points = curve.map((row) => row.slice(2));
  const start = byId("recent").checked ? points.at(-1)[0] / 2 : 0;
  const range = `first ${significant(points[0][1])}, latest ${significant(points.at(-1)[1])}`;
  const description = `Median of what the learners report: ${range}. ${maximize ? "Higher" : "Lower"} is better.`;
  plot("loss", description, [line(points.filter(([x]) => x >= start), "%{y:.4~g}")], {
    xaxis: { ...title("Samples"), rangemode: "nonnegative" },
    ...marks(status, start),
  });
}

function showTraining(status, unit) {
  const { training } = status;
  const missing = "None has been recorded.";
  const xaxis = { ...title(unit), rangemode: "nonnegative" };
  const [losses, rates] = [1, 2].map((column) => training.length && [line(training.map((row) => [row[0], row[column]]), "%{y:.4~g}")]);
  plot("training", losses ? `Mean over the learners: latest ${decimal(training.at(-1)[1])}.` : missing, losses, {
    xaxis,
    ...marks(status),
  });
  plot("schedule", rates ? "The run's schedule, without each learner's warm-up." : missing, rates, {
    xaxis,
    yaxis: { rangemode: "tozero", exponentformat: "e" },
    ...marks(status),
  });
}

function showThroughput(status, origin, isStale, isStalled) {
  const { throughput, finished, activity } = status;
  const work = unitOf(status).toLowerCase();
  if (!throughput.length) {
    return plot("throughput", finished || isStale ? "This peer did not record the throughput." : "No measurement yet.");
  }
  const [unit, xaxis] = timeAxis(throughput[0][0], origin);
  const rows = isStalled ? [...throughput, [0, 0]] : throughput; // the verdict is ahead of the averages
  const trace = line(rows.map(([age, rate]) => [age / unit, rate]), `%{y:,.4~r} ${work}/s`);
  const peak = Math.max(...trace.y, finished || isStale ? 0 : (activity?.tokens_per_s ?? 0));
  const description = `Merged ${work} per second in each interval. The peak is ${compact(peak)}.`;
  trace.line.shape = "vh"; // each rate is the average since the previous point
  trace.mode = rows.length > 1 ? "lines" : "markers";
  plot("throughput", description, [{ ...trace, fill: "tozeroy", fillcolor: `${color("accent")}22` }], {
    xaxis,
    yaxis: { rangemode: "tozero" },
  });
}

function showRounds(status, origin) {
  const all = (status.timeline.length ? status.timeline : status.rounds).slice(-ROUNDS_SHOWN);
  if (!all.length) return plot("rounds", status.commits ? "No recent rounds are known." : "No round has closed yet.");
  const timed = all.filter((round) => round.age_s != null);
  const rounds = timed.length ? timed : all;
  const [quorum, grace] = ["quorum_wait_ms", "grace_ms"].map((key) => rounds.map((round) => round[key] / 1000));
  const text = rounds.map(
    (round, index) =>
      `Fragment ${integer(round.fragment)}, version ${integer(round.version)}<br>` +
      `Learners merged: ${integer(round.participants)}<br>` +
      `Waited ${compact(quorum[index])} s for work, ${compact(grace[index])} s for latecomers`,
  );
  const hover = { hovertext: text, hoverinfo: "text" };
  const bars = ["accent", "grace"].map((tone) => ({ type: "bar", marker: { color: color(tone) }, ...hover }));
  const [traces, axes] = timed.length
    ? byTime(rounds, bars, quorum, grace, hover, origin)
    : byOrder(bars, quorum, grace);
  const needed = status.schedule?.quorum > 1 ? `A round needs ${integer(status.schedule.quorum)} learners. ` : "";
  const merged = rounds.at(-1).participants;
  const description =
    `${needed}The last round merged ${integer(merged)} ${merged === 1 ? "learner" : "learners"}, ` +
    `after waiting ${compact(quorum.at(-1))} s for work and ${compact(grace.at(-1))} s for latecomers.`;
  plot("rounds", description, traces, { ...axes, hovermode: "closest" });
}

// One lane per fragment. Commit marks keep short rounds visible.
function byTime(rounds, bars, quorum, grace, hover, origin) {
  const [unit, xaxis] = timeAxis(rounds[0].age_s, origin);
  const scaled = (values) => values.map((value) => value / unit);
  const ages = rounds.map((round) => round.age_s);
  const y = rounds.map((round) => round.fragment);
  const lane = { y, orientation: "h", width: 0.5 };
  const marker = { symbol: "diamond", size: 5, color: color("text") };
  const traces = [
    { ...bars[0], ...lane, x: scaled(quorum), base: scaled(ages.map((age, index) => age + grace[index])) },
    { ...bars[1], ...lane, x: scaled(grace), base: scaled(ages) },
    { mode: "markers", x: scaled(ages), y, marker, ...hover },
  ];
  const yaxis = { ...title("Fragment"), dtick: Math.ceil((Math.max(...y) + 1) / 8), autorange: "reversed" };
  return [traces, { xaxis, yaxis, barmode: "overlay" }];
}

// Rounds read from disk have durations but no times.
function byOrder(bars, quorum, grace) {
  const xaxis = { ...title("Recent rounds, oldest first"), showticklabels: false };
  const yaxis = { ...title("Seconds"), rangemode: "nonnegative" };
  return [[{ ...bars[0], y: quorum }, { ...bars[1], y: grace }], { xaxis, yaxis, barmode: "stack" }];
}
