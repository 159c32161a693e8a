// A click can move, hide or remove its control. The second half of a double click or double tap must
// not reach the control that has taken its place.
(() => {
  const DELAY = 500, DISTANCE = 24; // in ms and px, because not all touch screens count their taps
  const locate = (control) => JSON.stringify(control.getBoundingClientRect());
  const ignore = (event) => {
    event.preventDefault();
    event.stopImmediatePropagation();
  };
  let first, isStray;
  addEventListener("mousedown", (event) => {
    const { target, detail, timeStamp: time, x, y } = event;
    const isSecond = first && (detail === 2 || (time - first.time < DELAY && Math.hypot(x - first.x, y - first.y) < DISTANCE));
    isStray = isSecond && !first.control.contains(target) && locate(first.control) !== first.box;
    if (isStray) return ignore(event);
    const control = target.closest("button, a, label") ?? target;
    first = { control, box: locate(control), time, x, y };
  }, true);
  addEventListener("click", (event) => isStray && event.detail && ignore(event), true); // a key has no `detail`
})();

// Keeps the visitor key, the open tab and the form in sessionStorage, because Gradio reloads the page
// after a lost connection.
(() => {
  let tab = {};
  try {
    tab = sessionStorage;
  } catch { /* storage is disabled */ }
  const type = performance.getEntriesByType("navigation")[0]?.type;
  const forget = () => ["visitor", "panel", "form"].forEach((name) => delete tab[name]);
  let model, ids, form; // set once the page uses its key
  // A duplicated tab needs its own key. Unlike a restored tab, it has an original that can answer.
  try {
    const tabs = new BroadcastChannel("demo_t2v");
    tabs.onmessage = ({ data: { key, isTaken } }) => {
      if (key !== tab.visitor) return;
      if ((ids || type === "reload") && !isTaken) tabs.postMessage({ key, isTaken: true });
      if (!ids && isTaken) forget();
    };
    if (tab.visitor && type !== "reload") tabs.postMessage({ key: tab.visitor });
  } catch { /* Firefox refuses the channel if storage is disabled */ }
  addEventListener("pagehide", () => {
    if (!form) return;
    const panels = [...document.querySelectorAll("[role=tabpanel]")];
    tab.panel = panels.find((panel) => panel.offsetParent)?.id ?? "";
    // Gradio reports no changes while disconnected, so read the text boxes directly.
    const texts = ids.map((id) => id && document.querySelector(`#${id} :is(textarea, input[type=text])`)?.value);
    tab.form = JSON.stringify([model, form.map((value, i) => texts[i] ?? value)]);
  });
  window.keepForm = (...values) => {
    form = values;
    return [];
  };
  // Sends the Gradio event `index` when the page closes, so that the server can delete its files.
  window.reportClosing = (index) => {
    addEventListener("pagehide", ({ persisted }) => {
      if (persisted) return;
      const event = JSON.stringify({ fn_index: index, data: [], session_hash: tab.visitor });
      const url = `${gradio_config.root}/gradio_api/run/predict`;
      navigator.sendBeacon(url, new Blob([event], { type: "application/json" }));
    });
    return [];
  };
  // Returns the visitor key, the open tab, the update that selects that tab, and the form values.
  window.keptPage = (pageModel, pageIds) => {
    [model, ids] = [`${pageModel} ${pageIds}`, pageIds];
    document.querySelector("#result").toggleAttribute("data-earlier", true);
    // Gradio's pop-up warnings bring their own live region, which screen readers can miss.
    document.querySelector(".toast-wrap")?.setAttribute("aria-live", "polite");
    const panel = tab.panel || (tab.visitor ? "generate" : ""); // a crashed page has stored none
    tab.visitor ??= crypto.getRandomValues(new Uint32Array(4)).join("-");
    const [savedModel, saved] = JSON.parse(tab.form ?? "[]");
    const unchanged = { __type__: "update" };
    form = savedModel === model ? saved : ids.map(() => unchanged);
    return [tab.visitor, panel, panel ? { ...unchanged, selected: panel } : unchanged, ...form];
  };
})();

// Over HTTP/1, all tabs share six connections. This cookie lets the server keep one free for Stop.
try {
  const protocol = performance.getEntriesByType("navigation")[0].nextHopProtocol;
  if (protocol.startsWith("http/1") && !document.cookie.includes("demo_t2v_browser=")) {
    document.cookie = `demo_t2v_browser=${crypto.getRandomValues(new Uint32Array(4)).join("-")}; SameSite=Strict`;
  }
} catch { /* cookies are disabled */ }

// Scrolls to the results panel, which is below the form on a phone. `isEarlier` marks its content as
// stale, so that the style sheet hides it during a generation.
window.showResult = (isEarlier) => {
  const result = document.querySelector("#result");
  result.toggleAttribute("data-earlier", isEarlier);
  result.toggleAttribute("data-requested", true);
  result.scrollTop = 0;
  const { top } = result.getBoundingClientRect();
  const { bottom } = result.querySelector(".stage").getBoundingClientRect();
  if (top < 0 || bottom > innerHeight) result.scrollIntoView();
};

window.focusResult = () => {
  const result = document.querySelector("#result");
  Object.assign(result, { tabIndex: -1, role: "region", ariaLabel: "Result" });
  result.focus({ preventScroll: true });
};

// Playback competes with generation for the CPU, so all videos pause while a request runs.
window.awaitResult = () => {
  showResult(true);
  for (const video of document.querySelectorAll("video")) {
    if (!video.paused) video.dataset.resume = "";
    video.pause();
  }
};

// Called after each change of the status. Replies can overtake each other, so an outdated one asks
// the server for the current state.
(() => {
  let latest = 0;
  window.onStatus = (element, refresh) => {
    const { revision, busy } = element.querySelector("[data-revision]").dataset;
    if (Number(revision) < latest) refresh();
    latest = Number(revision);
    if (busy !== undefined) return;
    for (const video of document.querySelectorAll("video[data-resume]")) {
      delete video.dataset.resume;
      video.play().catch(() => {});
    }
  };
})();

// Returns the update that appends the changed fields and their values to an accordion's title.
window.listChanges = ([title, fields], values) => {
  const changes = fields.flatMap(([label, initial], i) => {
    const value = `${values[i] ?? ""}`.trim();
    return value && value !== initial ? `${label} ${value.slice(0, 20)}` : [];
  });
  return { __type__: "update", label: changes.length ? `${title}: ${changes.join(", ")}` : title };
};

// Submits the open tab. History has no button of its own, so it generates the prompt above it.
window.submitTab = () => {
  const buttons = [...document.querySelectorAll("button.start")];
  (buttons.find((button) => button.offsetParent) ?? buttons[0]).click();
};

// Plays results inline instead of full screen on phones. Browsers allow autoplay only when muted.
document.addEventListener("loadstart", ({ target: video }) => {
  if (!video.closest?.("#result")) return;
  video.playsInline = true;
  video.muted = true;
}, true);

// If the visitor prefers reduced motion, only a result that they request or start plays.
(() => {
  const preference = matchMedia("(prefers-reduced-motion: reduce)");
  for (const name of ["click", "keydown"]) {
    addEventListener(name, ({ target }) => {
      if (target.closest?.(".result")) document.querySelector("#result").toggleAttribute("data-requested", true);
    }, true);
  }
  document.addEventListener("play", ({ target: video }) => {
    if (preference.matches && !video.closest("[data-requested]")) video.pause();
  }, true);

  // A GIF cannot be paused, so the previews and the History tab show its first frame.
  const freeze = (image) => {
    if (!image.naturalWidth || !/^data:image\/gif|\.gif$/.test(image.src)) return;
    const canvas = document.createElement("canvas");
    [canvas.width, canvas.height] = [image.naturalWidth, image.naturalHeight];
    canvas.getContext("2d").drawImage(image, 0, 0);
    image.src = canvas.toDataURL();
  };
  document.addEventListener("load", ({ target }) => preference.matches && freeze(target), true);

  preference.addEventListener("change", () => {
    if (!preference.matches) return;
    for (const video of document.querySelectorAll("video")) video.pause();
    for (const image of document.images) freeze(image);
  });
})();

// Passes the video size to the style sheet, which scales the video by an integer factor.
document.addEventListener("loadedmetadata", ({ target: video }) => {
  if (!video.closest?.("#result")) return;
  video.style.setProperty("--width", `${video.videoWidth}px`);
  video.style.setProperty("--ratio", video.videoWidth / video.videoHeight);
  const reduced = video.videoWidth > video.closest(".videos").clientWidth;
  video.style.imageRendering = reduced ? "auto" : ""; // keeps the labels of a downscaled grid readable
  video.play().catch(() => {});
}, true);

// Keeps a pair of videos in sync, as in the Compare tab. The second follows the first.
(() => {
  const pair = (video) => {
    const videos = video.closest?.(".videos")?.querySelectorAll("video") ?? [];
    return videos.length === 2 ? [...videos] : null;
  };
  const synchronize = (first, second) => {
    if (!second.seeking && Math.abs(first.currentTime - second.currentTime) > 0.08) {
      second.currentTime = first.currentTime;
    }
  };
  // Media events do not bubble, so listen in the capture phase.
  const onMedia = (name, act) => document.addEventListener(name, (event) => {
    const videos = event.target instanceof HTMLVideoElement && pair(event.target);
    if (videos) act(videos, event.target);
  }, true);

  onMedia("loadeddata", (videos) => {
    if (videos.some((video) => video.readyState < 2)) return;
    for (const video of videos) {
      video.currentTime = 0;
      video.play().catch(() => {});
    }
  });
  onMedia("timeupdate", ([first, second], target) => target === first && synchronize(first, second));
  onMedia("seeked", ([first, second], target) => target === first && synchronize(first, second));
  onMedia("pause", ([first, second], target) => target === first && second.pause());
  onMedia("play", ([first, second], target) => target === first && second.play().catch(() => {}));
})();

// A button loses the focus while it is disabled. Give the focus back, unless the user has moved it.
(() => {
  let focused;
  addEventListener("pointerdown", ({ target }) => { if (target !== focused) focused = null; }, true);
  addEventListener("focusin", ({ target }) => { focused = target; });
  new MutationObserver((changes) => {
    if (self !== top && !document.hasFocus()) return; // the user is in the page around this iframe
    if (changes.some(({ target }) => target === focused)) focused.focus({ preventScroll: true });
  }).observe(document, { subtree: true, attributeFilter: ["disabled"] });
})();

// Some controls vanish, such as Stop. A keyboard user continues from what the control has changed.
(() => {
  let focused, handOver;
  addEventListener("pointerdown", () => { focused = null; }, true);
  for (const name of ["keydown", "keyup"]) {
    addEventListener(name, ({ target }) => {
      focused = target.closest?.("#result *, .history *, #nearest");
      handOver = focused?.id === "nearest" ? () => document.querySelector("#prompt textarea")?.focus() : focusResult;
    }, true);
  }
  new MutationObserver(() => {
    if (!focused || focused.isConnected) return;
    focused = null;
    if (document.hasFocus() && document.activeElement === document.body) handOver();
  }).observe(document, { childList: true, subtree: true });
})();

// Gradio puts the copy button first inside the command's label, so the label names only that button.
new MutationObserver(() => {
  const box = document.querySelector(".command textarea:not([aria-label])");
  box?.setAttribute("aria-label", box.closest("label").querySelector("[data-testid=block-info]").textContent.trim());
}).observe(document, { childList: true, subtree: true });
