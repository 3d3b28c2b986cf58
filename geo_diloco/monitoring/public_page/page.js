// Add what static text can't do: name and copy a command, reload, and notice that the run's servers have gone silent.
const RELOAD_MS = 60_000;
const STALE_S = 600;
const { state, updated } = document.body.dataset;
const nameField = document.getElementById("name");
let touchedAt = 0;

const posixQuote = (text) => `'${text.replaceAll("'", `'\\''`)}'`;
const powershellQuote = (text) => `'${text.replace(/['\u2018-\u201b]/g, "$&$&")}'`;

for (const command of document.querySelectorAll(".command")) {
  const [title, button, line] = command.children;
  const unnamed = line.textContent;
  const quote = title.textContent.includes("PowerShell") ? powershellQuote : posixQuote;
  nameField.addEventListener("input", () => {
    const name = nameField.value.trim();
    line.textContent = name ? `${unnamed} --name ${quote(name)}` : unnamed;
    button.textContent = "Copy";
  });
  button.hidden = !navigator.clipboard;
  button.onclick = async () => {
    await navigator.clipboard.writeText(line.textContent);
    button.textContent = "Copied";
  };
}
if (nameField) {
  nameField.parentElement.hidden = false;
  nameField.value = history.state ?? ""; // it lasts through a reload
  nameField.dispatchEvent(new Event("input"));
  nameField.addEventListener("input", () => history.replaceState(nameField.value, ""));
}
for (const type of ["pointerdown", "keydown"]) addEventListener(type, () => (touchedAt = Date.now()));
if (state !== "finished" && Date.now() / 1000 - updated >= STALE_S) {
  document.body.classList.add("stale");
  document.getElementById("stale").hidden = false;
}
const expectsNextRun = Boolean(nameField); // only a group's page still invites after the end
if (state !== "finished" || expectsNextRun) {
  setInterval(() => document.hidden || Date.now() - touchedAt < RELOAD_MS / 2 || location.reload(), RELOAD_MS);
}
