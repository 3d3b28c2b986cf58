// Add what static text can't do: copy a command, reload, and notice that the run's servers have gone silent.
const RELOAD_MS = 60_000;
const STALE_S = 600;
const { state, updated } = document.body.dataset;

for (const button of document.querySelectorAll("button")) {
  button.hidden = !navigator.clipboard;
  button.onclick = async () => {
    await navigator.clipboard.writeText(button.nextElementSibling.textContent);
    button.textContent = "Copied";
  };
}
if (state !== "finished") {
  document.getElementById("stale").hidden = Date.now() / 1000 - updated < STALE_S;
  setInterval(() => document.hidden || getSelection().toString() || location.reload(), RELOAD_MS);
}
