// Shows the value of a chart that the pointer or the arrow keys choose. html.rs writes the places and their texts.
const charts = (() => {
  const pixels = (svg) => svg.dataset.pixels.split(' ').filter(Boolean).map((pair) => pair.split(',').map(Number));
  const texts = (svg) => svg.parentNode.dataset.texts.split('\n');
  const isTime = (svg) => svg.parentNode.classList.contains('chart-time');
  const picked = (svg) => (svg.querySelector('.chart-marker') ? Number(svg.getAttribute('aria-valuenow')) : -1);

  // Marks the place with this index. -1: none.
  function pick(svg, index) {
    const output = svg.parentNode.querySelector('output');
    const place = pixels(svg)[index];
    svg.querySelector('.chart-marker')?.remove();
    output.textContent = place ? texts(svg)[index] : output.dataset.resting;
    svg.setAttribute('aria-valuetext', output.textContent);
    if (!place) return;
    svg.setAttribute('aria-valuenow', index);
    const [x, y] = place;
    const marker = svg.appendChild(document.createElementNS(svg.namespaceURI, 'path'));
    marker.setAttribute('class', 'chart-marker');
    marker.setAttribute('d', isTime(svg) ? `M${x},4 V${svg.viewBox.baseVal.height - 20}` : `M${x},${y - 7} a7,7 0 1 0 0.01,0`);
  }

  function point(svg, event) {
    const at = new DOMPoint(event.clientX, event.clientY).matrixTransform(svg.getScreenCTM().inverse());
    const distances = pixels(svg).map(([x, y]) => Math.hypot(x - at.x, isTime(svg) ? 0 : y - at.y));
    pick(svg, distances.lastIndexOf(Math.min(...distances)));
  }

  function press(svg, event) {
    const last = pixels(svg).length - 1;
    const index = picked(svg) < 0 ? last : picked(svg);
    const next = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: last }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    pick(svg, Math.min(last, Math.max(0, next)));
  }

  // A finger leaves the chart as soon as it is lifted, and its value should stay.
  const leave = (svg, event) => event.target === svg && event.pointerType !== 'touch' && pick(svg, -1);
  const handlers = { pointermove: point, pointerdown: point, keydown: press, pointerleave: leave, blur: leave };
  for (const [type, handle] of Object.entries(handlers)) {
    document.addEventListener(type, (event) => {
      const svg = event.target.closest?.('.chart svg');
      if (svg) handle(svg, event);
    }, true);
  }

  // Replaces the time chart in a container with a newer one, and keeps the focus and the chosen time.
  function replace(container, html) {
    const old = container.querySelector('svg');
    const time = old && texts(old)[picked(old)]?.split(' ')[0];
    const hasFocus = old === document.activeElement;
    container.innerHTML = html;
    const svg = container.querySelector('svg');
    if (hasFocus) svg.focus({ preventScroll: true });
    pick(svg, time ? texts(svg).findIndex((text) => text.startsWith(time)) : -1);
  }

  return { replace };
})();
