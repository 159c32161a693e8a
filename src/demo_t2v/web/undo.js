// Undo and redo in the two prompt boxes. The browser's own history garbles the text once a script has
// changed it, which the timeline editor, the one-click motions, History and the examples do.
window.edits = (() => {
  const BOXES = "#prompt textarea, #motion-prompt textarea";
  const histories = {}; // by the ID of the box, because Gradio replaces the element
  let kindOfScript;

  // Records the text of a box. Consecutive changes of the same kind form one step.
  const record = (box, kind) => {
    const history = (histories[box.closest(".block").id] ??= { past: [], future: [], text: box.value });
    if (box.value !== history.text) {
      if (!kind || kind !== history.kind) history.past.push(history.text);
      Object.assign(history, { text: box.value, kind, future: [] });
    }
    return history;
  };

  const setText = (box, text, kind) => {
    record(box);
    box.value = text;
    kindOfScript = kind;
    box.dispatchEvent(new Event("input", { bubbles: true }));
  };

  const step = (box, isRedo) => {
    const history = record(box);
    const [from, to] = isRedo ? [history.future, history.past] : [history.past, history.future];
    if (!from.length) return;
    to.push(history.text);
    box.value = history.text = from.pop();
    history.kind = undefined;
    setText(box, history.text);
  };

  const on = (name, act) => addEventListener(name, (event) => {
    if (event.target.matches?.(BOXES)) act(event.target, event);
  }, true);

  on("input", (box, { inputType }) => record(box, inputType ?? kindOfScript));
  on("beforeinput", (box, event) => {
    const history = record(box);
    if (event.inputType.startsWith("history")) {
      event.preventDefault();
      step(box, event.inputType === "historyRedo");
    } else if (box.selectionStart !== box.selectionEnd && !event.isComposing) {
      history.kind = undefined; // replacing a selection starts a step
    }
  });
  // The browser sends no `beforeinput` for these keys while its own history is empty.
  on("keydown", (box, event) => {
    const key = event.key?.toLowerCase();
    if (event.altKey || !((event.ctrlKey || event.metaKey) && key === "z" || event.ctrlKey && key === "y")) return;
    event.preventDefault();
    step(box, key === "y" || event.shiftKey);
  });

  // Returns the text that the last step replaced, if that step was of this kind.
  const getReplaced = (box, kind) => {
    const history = record(box);
    return history.kind === kind ? history.past.at(-1) : "";
  };

  return { setText, getReplaced, undo: (box) => step(box, false) };
})();
