// Poll the status and fill the page.

import { showCharts } from "./charts.js";
import { showLearners } from "./learners.js";
import {
  NONE, byId, compact, decimal, duration, element, fill, integer, machineId, note, percent, plain, sentence, shortId, significant,
  unitOf, withCode,
} from "./text.js";

const POLL_MS = 2000;
const RETRY_MS = 500;
const TIMEOUT_MS = 15000;
const PEERS_SHOWN = 12;
const MEASURES_SHOWN = 16;
const REPORTED_SHOWN = 64;
const STATES = {
  connecting: ["Connecting", ""],
  starting: ["Starting", "info", "Training has not begun."],
  healthy: ["Healthy", "good"],
  degraded: ["Degraded", "warn", "The run needs attention."],
  stalled: ["Stalled", "bad", "The run is making no progress."],
  finished: ["Finished", "info"],
  unknown: ["Unknown", "warn"],
  unreachable: ["Unreachable", "warn", "The current state of the run is unknown."],
  stopped: ["Peer stopped", "warn", "This is the last known state of the run. It is not live."],
  offline: ["Dashboard offline", "warn"],
};
const TRENDS = {
  improving: ["Loss is falling", "good", "Loss fell"],
  flat: ["Loss is flat", "warn", "Loss levelled off"],
  rising: ["Loss is rising", "bad", "Loss rose"],
  unknown: ["Not known yet", "", "Unknown"],
};
const METRIC_TRENDS = {
  ...TRENDS,
  improving: ["Improving", "good", "Improved"],
  flat: ["No clear change", "", "No clear change"],
  rising: ["Getting worse", "bad", "Got worse"],
};
const OFFLINE = {
  state: "offline",
  summary: "the run itself may be training or finished",
  problems: [{
    severity: "offline",
    cause: "the process that serves this page does not answer",
    remedy: "start it again, or run `geo-diloco dashboard RUN_DIR`, which also shows finished runs",
  }],
};

let latest = null;
let receivedAt = 0;
let isOffline = false;
let isPaused = false;

function answer(id, text, tone) {
  fill(id, text);
  byId(id).dataset.tone = tone;
}

function showHealth({ state, summary, problems }) {
  const [label, tone, meaning] = STATES[state];
  fill("state", label);
  fill("summary", (problems.length && meaning) || sentence(summary)); // the causes are listed below
  byId("health").dataset.tone = tone;
  document.title = plain(`${label} · ${latest?.status?.name || "geo_diloco"}`);
  const part = (name, text) => element("p", {}, element("strong", {}, name), ...withCode(sentence(text)));
  fill("problems", ...problems.map(({ severity, cause, remedy }) =>
    element("li", { "data-tone": STATES[severity][1] }, part("Cause: ", cause), part("What to do: ", remedy)),
  ));
  byId("problems").hidden = !problems.length;
}

function showProgress(status, { state, learning, eta_s: eta, eta_text: etaText }, isStale) {
  const [present, tone, past] = (status.is_script_run ? METRIC_TRENDS : TRENDS)[learning.state];
  const isHalted = isStale || state === "stalled"; // an earlier fall is no good news now
  answer("trend", status.finished || isHalted ? past : present, isHalted && tone === "good" ? "" : tone);
  fill("trend-text", sentence(learning.text));
  const hasEta = eta !== null && !isStale && !status.finished;
  fill("eta", status.finished ? "Done" : hasEta ? `About ${duration(eta)}` : "No estimate");
  const end = new Date(receivedAt + eta * 1000).toLocaleString("en", { dateStyle: "medium", timeStyle: "short" });
  const done = status.progress && !status.finished ? `${percent(status.progress)} done. ` : "";
  fill("eta-text", done, hasEta ? `Ends around ${end}.` : isStale ? "" : sentence(etaText));
  byId("progress").hidden = !status.progress;
  byId("progress").value = status.progress ?? 0;
  const isLive = !status.finished && !isStale;
  fill("tokens-title", `${unitOf(status)} merged`);
  fill("rate-title", `Recent ${unitOf(status).toLowerCase()}/s`);
  byId("learning-rate-card").hidden = byId("schedule-card").hidden = status.is_script_run;
  fill("tokens", compact(status.tokens_total));
  fill("epoch", status.epoch?.toFixed(2) ?? NONE);
  byId("epoch-card").hidden = status.epoch == null;
  fill("plan", status.plan ? `Plan: ${status.plan.text}.` : "");
  byId("plan").hidden = !status.plan;
  fill("learning-rate", isLive && status.learning_rate ? status.learning_rate.toExponential(1) : NONE);
  fill("commits", integer(status.commits));
  fill("rate", isLive ? compact(state === "stalled" ? 0 : status.activity?.tokens_per_s) : NONE);
  fill("connected", isLive ? integer(status.learners.filter((each) => each.connected && each.doing_code !== "silent").length) : NONE);
}

function showReported({ reported }) {
  const rows = Object.entries(reported?.latest ?? {}).slice(0, REPORTED_SHOWN);
  fill("reported", ...rows.map(([name, value]) => element("tr", {}, element("td", {}, name), element("td", {}, significant(value)))));
  byId("reported-card").hidden = !rows.length;
}

const lines = (text) => text.split("\n").flatMap((line, index) => (index ? [element("br", {}), line] : [line]));

function showReport(report) {
  byId("report-card").hidden = !report;
  if (!report) return;
  answer("verdict", report.summary, report.advice ? "warn" : "good");
  const example = ({ prompt, expected, before, after }) => {
    const versions = Object.entries({ "Right answer": expected, Before: before, After: after }).filter(([, text]) => text);
    const items = versions.map(([name, text]) => element("li", {}, note(name), element("p", {}, ...lines(text))));
    return element("div", {}, element("h3", {}, ...lines(prompt)), element("ul", {}, ...items));
  };
  const sentences = [report.advice, ...report.facts].filter(Boolean).map((text) => element("p", {}, ...withCode(text)));
  if (report.measured_by) sentences.push(element("p", {}, ...lines(report.measured_by)));
  fill("report", ...sentences, ...report.examples.map(example));
}

function showMeasures({ metrics, prompts, answers }) {
  const cards = Object.entries(metrics).slice(0, MEASURES_SHOWN);
  fill("metrics", ...cards.map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, decimal(value)))));
  byId("metrics").hidden = !cards.length;
  const version = ({ commits, texts }, index) =>
    element("li", {}, note(commits ? `After ${integer(commits)} commits` : "Before training"), element("p", {}, ...lines(texts[index] ?? "")));
  fill("answers", ...prompts.slice(0, MEASURES_SHOWN).map((prompt, index) =>
    element("div", {}, element("h3", {}, ...lines(prompt)), element("ul", {}, ...answers.slice(0, MEASURES_SHOWN).map((each) => version(each, index)))),
  ));
  byId("answers-card").hidden = !prompts.length;
}

// The fragments that each server merges. Empty if the syncer merges them all.
function fragmentsByServer(syncer, collectors, versions) {
  if (!syncer || !collectors?.length) return new Map();
  const collected = new Set(collectors.flatMap((each) => each.fragments));
  const own = [...versions.keys()].filter((fragment) => !collected.has(fragment));
  return new Map([[syncer.peer, own], ...collectors.map((each) => [each.peer, each.fragments])]);
}

function showElection({ served_by: syncer, election, finished, collectors, versions, names, machines }, failover, isStale) {
  const nameOf = (peer) => (Object.hasOwn(names, peer) ? names[peer] : machineId(peer, machines));
  const serving = syncer && `${nameOf(syncer.peer)} at ${syncer.address} ${isStale ? "served" : "serves"} the run.`;
  fill("syncer", finished ? "The run has ended." : serving || "No peer is serving.");
  const lacking = failover.is_expected ? ["Failover is not possible", "warn"] : ["No standby", ""];
  const verdict = failover.possible ? ["Failover is possible", "good"] : lacking;
  if (finished || isStale || failover.possible === null) answer("failover", finished ? "Not needed" : "Unknown", "");
  else answer("failover", ...verdict);
  fill("failover-text", ...withCode(finished || isStale ? "" : sentence(failover.text)));
  const peers = new Map();
  const groups = { elector: election?.electors, standby: election?.standbys, "cannot be dialled": election?.unreachable };
  for (const [role, members] of Object.entries(finished ? {} : groups)) {
    for (const each of members ?? []) {
      if (!peers.has(each.peer)) peers.set(each.peer, { ...each, roles: each.peer === syncer?.peer ? ["syncer"] : [] });
      peers.get(each.peer).roles.push(role);
    }
  }
  const merges = isStale ? new Map() : fragmentsByServer(syncer, collectors, versions);
  const items = [...peers.values()].slice(0, PEERS_SHOWN).map(({ peer, address, roles, here }) => {
    const heading = `${nameOf(peer)} · ${roles.join(", ")}${here === false ? " · not connected" : ""}`;
    const fragments = merges.get(peer) ?? [];
    const merging = fragments.length && `merges fragment${fragments.length > 1 ? "s" : ""} ${fragments.join(", ")}`;
    return element("li", {}, heading, note([machineId(peer, machines), address, merging].filter(Boolean).join(" · ")));
  });
  if (peers.size > PEERS_SHOWN) items.push(element("li", {}, `and ${peers.size - PEERS_SHOWN} more`));
  fill("electors", ...items);
}

// What the first screen must say besides the state.
function showHint({ finished, has_adapter: hasAdapter }, { failover }, isStale) {
  const isAtRisk = !isStale && failover.possible === false && failover.is_expected;
  const save = `Save the model with \`geo-diloco export RUN_DIR --to my-model${hasAdapter ? " --merge" : ""}\`.`;
  const text = finished ? save : isAtRisk ? "Failover is not possible: the run stops if the syncer does." : "";
  fill("hint", ...withCode(text));
  byId("hint").dataset.tone = isAtRisk ? "warn" : "";
}

function currentHealth() {
  if (latest?.status?.finished) return latest.health;
  if (isOffline) return OFFLINE;
  if (!latest || latest.connecting) return { state: "connecting", summary: "looking for the run's peers", problems: [] };
  if (latest.status && !latest.stale) return latest.health;
  const isStopped = latest.health.problems.some((each) => each.code === "peer_stopped");
  return { ...latest.health, state: isStopped ? "stopped" : "unreachable" };
}

function show() {
  showHealth(currentHealth());
  const status = latest?.status;
  if (!status) return;
  const isStale = !status.finished && (isOffline || latest.stale);
  const age = latest.age_s + (Date.now() - receivedAt) / 1000;
  const freshness = isPaused ? "Updates paused" : isStale ? `Not live. Data from ${duration(age)} ago` : "Live";
  document.body.classList.toggle("stale", isStale);
  byId("details").hidden = false;
  fill("name", status.name || "Unnamed run");
  fill("run", `Run ${shortId(status.run)} ·`);
  fill("updated", status.finished && !isPaused ? "Final result" : freshness);
  showProgress(status, latest.health, isStale);
  showHint(status, latest.health, isStale);
  byId("pause").hidden = status.finished && !isPaused;
  showElection(status, latest.health.failover, isStale);
  showLearners(status, isStale);
  showMeasures(status);
  showReport(latest.report);
  showReported(status);
  fill("waiting", ...status.waiting.map((each) => element("li", {}, `Fragment ${each.fragment}: ${each.reason}`)));
  byId("waits").hidden = status.finished || !status.waiting.length;
  showCharts(status, isStale, latest.health.state === "stalled");
}

async function poll() {
  if (isPaused || document.hidden) return void setTimeout(poll, RETRY_MS);
  try {
    const response = await fetch("status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(response.statusText);
    const received = await response.json();
    // A restarted server has no status at first. Keep showing the last one, marked as stale.
    if (received.status || !latest?.status) [latest, receivedAt] = [received, Date.now()];
    else if (!latest.status.finished) latest = { ...received, status: latest.status, age_s: latest.age_s, stale: true };
    isOffline = false;
  } catch {
    isOffline = true;
  }
  setTimeout(poll, latest?.connecting ? RETRY_MS : POLL_MS);
  if (!isPaused) show();
}

byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  fill("pause", isPaused ? "Resume updates" : "Pause updates");
  show();
});
byId("recent").addEventListener("change", show);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", show);
addEventListener("load", show); // the text does not wait for Plotly
poll();
