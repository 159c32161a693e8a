// Each player has one hidden video, whose tiles are copied to its canvases.
for (const player of document.querySelectorAll(".player")) {
  const [video, button, slider, counter] = ["video", "button", "input", "output"].map((name) =>
    player.querySelector(name),
  );
  const canvases = player.querySelectorAll("canvas");
  const frame = document.createElement("canvas");
  frame.width = canvases[0].width * canvases.length;
  frame.height = canvases[0].height;
  const fps = Number(player.dataset.fps);
  let isWanted = !matchMedia("(prefers-reduced-motion: reduce)").matches;
  let isVisible = false;
  let request = 0;

  const draw = () => {
    // Read the video only once, because it can advance between two reads.
    frame.getContext("2d").drawImage(video, 0, 0);
    canvases.forEach((canvas, index) => {
      canvas.getContext("2d").drawImage(frame, -index * canvas.width, 0);
    });
    if (!video.seeking) slider.value = Math.floor(video.currentTime * fps);
    counter.value = `${slider.valueAsNumber + 1} / ${Number(slider.max) + 1}`;
    cancelAnimationFrame(request);
    if (!video.paused) request = requestAnimationFrame(draw);
  };
  const update = () => {
    button.textContent = isWanted ? "Pause" : "Play";
    if (!isWanted || !isVisible) return video.pause();
    video.play().catch((error) => {
      if (error.name === "AbortError") return; // paused before playback began
      isWanted = false;
      update();
    });
  };

  player.classList.add("ready");
  video.controls = false;
  for (const name of ["loadeddata", "playing", "seeked"]) video.addEventListener(name, draw);
  button.addEventListener("click", () => {
    isWanted = !isWanted;
    update();
  });
  slider.addEventListener("input", () => {
    isWanted = false;
    update();
    video.currentTime = (slider.valueAsNumber + 0.5) / fps;
  });
  new IntersectionObserver((entries) => {
    isVisible = entries.at(-1).isIntersecting;
    update();
  }).observe(player);
  draw();
}
