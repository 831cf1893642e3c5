// The load of the experts as a heat map, a row for each layer. A canvas takes thousands of cells.

import { count, plural, share, byId, el, withAttributes, setText, clean } from "./text.js";

const MARGIN = { left: 62, bottom: 22 };
const ROW_PX = { least: 4, most: 30, all: 380 };
const FULL_AT = 4; // The colour is full at this many times an even load, and at its inverse.

/** Hover, touch or arrow keys read a cell. */
export const experts = {
  layers: [],
  step: null,
  cursor: null,

  start() {
    this.canvas = withAttributes(el("canvas", ""), { role: "img", tabindex: "0" });
    byId("expert-map").append(this.canvas);
    for (const type of ["pointermove", "pointerdown"]) this.canvas.addEventListener(type, (event) => this.point(event));
    this.canvas.addEventListener("keydown", (event) => this.key(event));
    for (const type of ["mouseleave", "blur"]) this.canvas.addEventListener(type, () => this.move(null));
    new ResizeObserver(() => this.draw()).observe(byId("expert-map"));
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.draw());
  },

  show({ experts: told }) {
    byId("experts-card").hidden = !told;
    if (!told || told.step === this.step) return;
    Object.assign(this, { layers: told.layers, step: told.step });
    this.columns = Math.max(...told.layers.map((layer) => layer.shares.length));
    const listed = told.layers.length < told.num_layers ? `the first ${told.layers.length} of ` : "";
    const size = `${listed}${plural(told.num_layers, "layer")}, ${plural(this.columns, "expert")} each`;
    setText("experts-sum", size);
    this.canvas.setAttribute("aria-label", `Load of the experts: ${size}; ${count(told.num_idle)} idle.`);
    this.draw();
  },

  cellSize() {
    const height = Math.floor(Math.min(ROW_PX.most, Math.max(ROW_PX.least, ROW_PX.all / this.layers.length)));
    return [(byId("expert-map").clientWidth - MARGIN.left) / this.columns, height];
  },

  point({ offsetX, offsetY }) {
    const [width, height] = this.cellSize();
    this.move([Math.floor(offsetY / height), Math.floor((offsetX - MARGIN.left) / width)]);
  },

  key(event) {
    const by = { ArrowUp: [-1, 0], ArrowDown: [1, 0], ArrowLeft: [0, -1], ArrowRight: [0, 1] }[event.key];
    if (!by) return;
    event.preventDefault();
    const next = this.cursor ? this.cursor.map((at, i) => at + by[i]) : [0, 0];
    if (this.has(next)) this.move(next);
  },

  has(cell) {
    return cell !== null && this.layers[cell[0]]?.shares[cell[1]] !== undefined;
  },

  move(cell) {
    if (String(cell) === String(this.cursor)) return;
    this.cursor = cell;
    this.draw();
  },

  draw() {
    const width = byId("expert-map").clientWidth;
    if (!width || !this.layers.length) return;
    const [w, h] = this.cellSize();
    const pen = sized(this.canvas, width, h * this.layers.length + MARGIN.bottom);
    const style = getComputedStyle(this.canvas);
    const colours = Object.fromEntries(["ink", "soft", "card", "idle-wash", "pending", "rejected"].map(
      (name) => [name, style.getPropertyValue(`--${name}`)]));
    pen.font = `12px ${style.fontFamily}`;
    pen.textBaseline = "middle";
    pen.textAlign = "center";
    const box = (row, column) => {
      const [left, right] = [column, column + 1].map((at) => Math.round((MARGIN.left + at * w) * devicePixelRatio) / devicePixelRatio);
      const gap = Math.min(w, h) >= 16 ? 2 : Math.min(w, h) >= 6 ? 1 : 0;
      return [left, row * h, right - left - gap, h - gap];
    };
    this.layers.forEach(({ shares }, row) => shares.forEach(
      (part, column) => drawCell(pen, colours, box(row, column), part, shares.length)));
    this.drawAxes(pen, colours, w, h);
    if (this.has(this.cursor)) {
      pen.strokeStyle = colours.ink;
      pen.strokeRect(...box(...this.cursor));
    }
    setText("expert-at", this.has(this.cursor) ? this.describe(...this.cursor) : "");
  },

  drawAxes(pen, colours, w, h) {
    const every = (size, room) => 2 ** Math.max(0, Math.ceil(Math.log2(room / size)));
    pen.fillStyle = colours.soft;
    const below = h * this.layers.length + 12;
    for (let column = 0; column < this.columns; column += every(w, 30)) {
      pen.fillText(column, MARGIN.left + (column + 0.5) * w, below);
    }
    pen.textAlign = "left";
    pen.fillText("expert", 0, below);
    for (let row = 0; row < this.layers.length; row += every(h, 20)) {
      pen.fillText(this.layerName(row), 0, Math.max(7, (row + 0.5) * h));
    }
  },

  layerName(row) {
    return `layer ${clean(this.layers[row].name).match(/\d+/)?.[0] ?? row}`;
  },

  describe(row, column) {
    const { shares } = this.layers[row];
    const load = `${share(shares[column], 1)}, ${(shares[column] * shares.length).toFixed(2)} × even`;
    return `${this.layerName(row)}, expert ${column}: ${shares[column] ? load : "idle"}`;
  },
};

function sized(canvas, width, height) {
  Object.assign(canvas, { width: Math.round(width * devicePixelRatio), height: Math.round(height * devicePixelRatio) });
  canvas.style.height = `${height}px`;
  const pen = canvas.getContext("2d");
  pen.scale(devicePixelRatio, devicePixelRatio);
  return pen;
}

function drawCell(pen, colours, [x, y, w, h], part, numExperts) {
  const level = Math.log(part * numExperts) / Math.log(FULL_AT);
  pen.fillStyle = part ? colours["idle-wash"] : colours.ink;
  pen.fillRect(x, y, w, h);
  if (part) {
    pen.globalAlpha = 0.85 * Math.min(1, Math.abs(level));
    pen.fillStyle = level > 0 ? colours.rejected : colours.pending;
    pen.fillRect(x, y, w, h);
    pen.globalAlpha = 1;
  }
  if (w < 30 || h < 16) return;
  const percent = part < 0.005 ? "< 1" : (100 * part).toFixed(0);
  pen.fillStyle = part ? colours.ink : colours.card;
  pen.fillText(part ? `${percent}${w < 44 ? "" : " %"}` : "idle", x + w / 2, y + h / 2 + 1);
}
