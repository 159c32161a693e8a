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
  let copied; // the prompt before the current edit, which rows may hold a copy of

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
        const suffix = i ? ` ${i + 1}` : "";
        list.insertAdjacentHTML("beforeend", `<div class="timeline-row">
          <input aria-label="Frame${suffix}" placeholder="Frame" inputmode="numeric">
          <input aria-label="Motion${suffix}" placeholder="Motion">
          <button type="button">Remove</button></div>`);
      }
      list.children[i].querySelectorAll("input").forEach((cell, j) => {
        if (cell.value !== row[j]) cell.value = row[j];
      });
    });
  };

  const draw = (text = getBox()?.value ?? "") => {
    if (text !== format(readRows())) show(split(text));
  };

  const write = (rows) => {
    show(rows);
    setText(format(rows));
  };

  const setText = (text) => {
    getBox().value = text;
    getBox().dispatchEvent(new Event("input", { bubbles: true }));
  };

  // Returns the rows to which a motion can be added, or nothing if the server has to read the text first.
  const getNumberedRows = () => {
    const text = getBox().value, rows = readRows(), check = find("#timeline-check [data-frames]").dataset;
    if (rows.length && !rows.some(([frame]) => frame.endsWith("s"))) return rows;
    if (!OTHER_FORMAT.test(text)) return [["0", text.trim() || getPrompt().value.trim()]];
    const hex = [...new TextEncoder().encode(text)].map((byte) => byte.toString(16).padStart(2, "0")).join("");
    const converted = check.text === hex ? split(check.rows) : [];
    return converted.length ? converted : null;
  };

  // Starts a new row in the middle of the last segment that has more than one frame.
  const add = (motion = "") => {
    const rows = getNumberedRows();
    waiting = rows ? null : { text: getBox().value, motion };
    if (!rows) return;
    const starts = rows.map(([frame]) => Math.floor(Number(frame)) || 0);
    const ends = [...starts.slice(1), Number(find("#timeline-check [data-frames]").dataset.frames)];
    const index = starts.findLastIndex((start, i) => ends[i] - start > 1);
    const button = find("#timeline .timeline-rows + button");
    if (index < 0) {
      button.dataset.problem = "Every frame has a motion. Increase Frames to add another.";
      return;
    }
    rows.splice(index + 1, 0, [`${Math.ceil((starts[index] + ends[index]) / 2)}`, motion]);
    write(rows);
    if (!motion) getLines()[index + 1].querySelectorAll("input")[1].focus({ preventScroll: true });
  };

  // A suggested motion replaces a single motion, but extends a timeline.
  const suggest = (motion) => {
    const rows = readRows(), empty = rows.find((row) => !row[1].trim());
    if (empty) {
      empty[1] = motion;
      write(rows);
    } else if (rows.length > 1 || (!rows.length && OTHER_FORMAT.test(getBox().value))) {
      add(motion);
      waiting = null; // the request is about to use the text as it is
    } else {
      setText(motion);
    }
  };

  // Gradio mounts the box whenever a tab shows it, before or after the rows, and reports no change.
  let mounted;
  new MutationObserver(() => {
    if (mounted === getBox()) return;
    mounted = getBox();
    if (mounted) draw();
  }).observe(document, { childList: true, subtree: true });

  addEventListener("input", ({ target }) => {
    delete find("#timeline [data-problem]")?.dataset.problem;
    if (target === getBox()) draw();
    else if (target.closest(".timeline-row")) setText(format(readRows()));
    else if (target === getPrompt() && target.value.trim() && getBox()) {
      const rows = readRows(), prompt = target.value.trim();
      if (rows.some((row) => row[1] === copied)) write(rows.map(([at, motion]) => [at, motion === copied ? prompt : motion]));
      copied = prompt;
    }
  });
  addEventListener("focusin", ({ target }) => {
    if (target === getPrompt()) copied = target.value.trim() || copied;
  });
  addEventListener("click", ({ target }) => {
    if (!target.matches("#timeline button")) return;
    const index = getLines().indexOf(target.parentElement);
    if (index < 0) return add();
    const rows = readRows().filter((_, i) => i !== index);
    if (rows.length && !index) rows[0][0] = "0";
    write(rows);
  });
  addEventListener("keydown", ({ target, key, isComposing }) => {
    if (key === "Enter" && !isComposing && target.matches(".timeline-row input")) submitTab();
  });

  return { draw, suggest, resume: () => waiting && waiting.text === getBox()?.value && add(waiting.motion) };
})();
