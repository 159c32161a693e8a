// The timeline editor. The motion prompt's text box holds the only copy of the timeline: the rows are
// drawn from it while the user types, and every edit of a row is written back in the same event.
window.timeline = (() => {
  const find = (selector) => document.querySelector(selector);
  const getBox = () => find("#motion-prompt textarea");
  const getPrompt = () => find("#prompt textarea");
  const getLines = () => [...document.querySelectorAll(".timeline-row")];
  const readRows = () => getLines().map((line) => [...line.querySelectorAll("input")].map((cell) => cell.value));
  const format = (rows) => rows.map(([frame, motion]) => `${frame}: ${motion}`).join("; ");
  const OTHER_FORMAT = /[|;[{\n"]|\d\S*:(?!\d)/;
  let waiting; // an addition that needs the server's reading of a timeline in another format
  let copy; // the first row, as long as it is an untouched copy of the prompt
  let clicked; // the text at the last click on a one-click motion

  // Splits `0: walks; 8: jumps` into rows. Any other format has none.
  const split = (text) => {
    const entries = text.split(/[;\n]/).filter((entry) => entry.trim());
    const rows = entries.map((entry) => entry.match(/^\s*(-?[\d.,]*s?) ?:(?!\d)\s*(.*?)\s*$/)?.slice(1));
    return rows.every((row) => row && !/\||\d\S*:(?!\d)/.test(row[1])) ? rows : [];
  };

  const show = (rows) => {
    const list = find(".timeline-rows"), lines = getLines();
    if (!list) return;
    lines.slice(rows.length).forEach((line) => line.remove());
    rows.forEach((row, i) => {
      if (!lines[i]) {
        list.insertAdjacentHTML("beforeend", `<div class="timeline-row">
          <input placeholder="Frame" inputmode="numeric">
          <input placeholder="Type a motion">
          <button type="button">Remove</button></div>`);
      }
      list.children[i].querySelectorAll("input").forEach((cell, j) => {
        cell.setAttribute("aria-label", ["Frame", "Motion"][j] + (i ? ` ${i + 1}` : ""));
        if (cell.value !== row[j]) cell.value = row[j];
      });
    });
  };

  // A prompt may contain the separators of a timeline.
  const copyPrompt = () => getPrompt()?.value.replace(/[;|\n]|:(?!\d)/g, ",").trim() ?? "";

  const draw = () => {
    if (!getBox()) return;
    const text = getBox().value;
    if (text !== format(readRows())) show(split(text));
    if (text.split(";")[0] !== copy) copy = undefined;
    find("#undo-motion")?.toggleAttribute("data-available", Boolean(edits.getReplaced(getBox(), "suggestion")));
  };

  const followPrompt = () => {
    draw();
    const row = `0: ${copyPrompt()}`;
    if (!getBox() || !copy || !copyPrompt() || row === copy) return;
    const rest = getBox().value.slice(copy.length);
    copy = row;
    edits.setText(getBox(), row + rest, "copy");
  };

  const write = (rows) => {
    show(rows);
    edits.setText(getBox(), format(rows));
  };

  const refuse = (problem) => { find("#timeline-problem").textContent = problem; };

  // Returns the rows to which a motion can be added, which are none if the text has no such form.
  // Returns null if the server has to read the text first.
  const getNumberedRows = () => {
    const text = getBox().value, rows = readRows(), check = find("#timeline-check [data-frames]").dataset;
    if (rows.length && !rows.some(([frame]) => frame.endsWith("s"))) return rows;
    if (!OTHER_FORMAT.test(text)) return [["0", text.trim() || copyPrompt()]];
    const hex = [...new TextEncoder().encode(text)].map((byte) => byte.toString(16).padStart(2, "0")).join("");
    return check.text === hex ? split(check.rows) : null;
  };

  // Starts a new row in the middle of the last segment that has more than one frame.
  const add = () => {
    const rows = getNumberedRows();
    waiting = rows ? undefined : getBox().value;
    if (!rows) return;
    const { noRows, noFrame } = find("#timeline-problem").dataset;
    if (!rows.length) return refuse(noRows);
    const starts = rows.map(([frame]) => Math.floor(Number(frame)) || 0);
    const ends = [...starts.slice(1), Number(find("#timeline-check [data-frames]").dataset.frames)];
    const index = starts.findLastIndex((start, i) => ends[i] - start > 1);
    if (index < 0) return refuse(noFrame);
    if (!getBox().value.trim() && rows[0][1]) copy = format(rows);
    rows.splice(index + 1, 0, [`${Math.ceil((starts[index] + ends[index]) / 2)}`, ""]);
    write(rows);
    getLines()[index + 1].querySelectorAll("input")[1].focus({ preventScroll: true });
  };

  // Removes the row's own element, so that page.js can tell that a double click has reached the next.
  const remove = (line) => {
    const next = line.nextElementSibling ?? line.previousElementSibling ?? find("#timeline");
    const isFirst = !line.previousElementSibling;
    line.remove();
    const rows = readRows();
    if (rows.length && isFirst) rows[0][0] = "0";
    write(rows);
    next.querySelector("button").focus({ preventScroll: true });
  };

  // Shows the motion prompt of an accepted one-click motion, unless the user has typed since the click.
  const accept = (text) => {
    if (getBox() && getBox().value === clicked) edits.setText(getBox(), text, "suggestion");
  };

  // Gradio mounts the box whenever a tab shows it, before or after the rows, and reports no change.
  let mounted;
  new MutationObserver(() => {
    if (mounted === getBox()) return;
    mounted = getBox();
    followPrompt();
  }).observe(document, { childList: true, subtree: true });

  addEventListener("input", ({ target }) => {
    find("#timeline-problem")?.replaceChildren();
    if (target === getBox()) draw();
    else if (target === getPrompt()) followPrompt();
    else if (target.closest(".timeline-row")) edits.setText(getBox(), format(readRows()), "row");
  });
  addEventListener("click", ({ target }) => {
    if (target.closest("[data-result], .example-videos button")) copy = undefined;
    if (target.closest("#motions button")) clicked = getBox().value;
    if (target.matches("#undo-motion button")) {
      find("#motions button:enabled")?.focus({ preventScroll: true }); // this button is about to vanish
      edits.undo(getBox());
    }
    if (target.matches(".timeline-row button")) remove(target.parentElement);
    else if (target.matches("#timeline button")) add();
  });
  addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.isComposing || !event.target.closest("#timeline")) return;
    if (event.repeat) event.preventDefault(); // a held key would act on the control that got the focus
    else if (event.target.matches("input")) submitTab();
  });

  return { draw: followPrompt, accept, resume: () => waiting !== undefined && waiting === getBox()?.value && add() };
})();
