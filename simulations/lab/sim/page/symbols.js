// The symbols of the timeline. The legend and the lanes draw them with the same code.

const box = (width, height) => (pen, x, y) => pen.fillRect(x - width / 2, y - height / 2, width, height);
const dot = (pen, x, y) => [pen.arc(x, y, 3.5, 0, 7), pen.fill()];
const ring = (radius) => (pen, x, y) => [pen.arc(x, y, radius, 0, 7), pen.stroke()];
const play = (pen, x, y) => [pen.moveTo(x - 3, y - 7), pen.lineTo(x + 6, y), pen.lineTo(x - 3, y + 7), pen.fill()];
const diamond = (pen, x, y) =>
  [pen.moveTo(x - 8, y), pen.lineTo(x, y - 8), pen.lineTo(x + 8, y), pen.lineTo(x, y + 8), pen.fill()];
const line = (pen, x, y) => [pen.moveTo(x - 9, y - 7), pen.lineTo(x + 9, y + 7), pen.stroke()];
const bar = (pen, x, y) => pen.fillRect(x - 1, y - 10, 2, 20);
const dashes = (pen, x, y) => [pen.setLineDash([2, 3]), line(pen, x, y), pen.setLineDash([])];
const shade = (pen, x, y) => [(pen.globalAlpha = 0.15), box(22, 16)(pen, x, y), (pen.globalAlpha = 1)];
const letter = (text) => (pen, x, y) => [(pen.font = '700 14px system-ui'), pen.fillText(text, x - 4, y + 5)];

/** The kinds of messages. Each is a line from its sender to its receiver. */
export const MESSAGES = {
  batch: { says: 'New writes go to a peer', colour: '--batch', shape: line },
  'catch-up': { says: 'Catch-up of missed writes', colour: '--catch-up', shape: line },
  heartbeat: { says: 'Heartbeat', colour: '--muted', shape: line, isHidden: true },
  report: { says: 'Report of saved writes', colour: '--report', shape: line, isHidden: true },
  other: { says: 'Other message, such as a vote', colour: '--text', shape: line, isHidden: true },
};

/** The marks of entries. `offset` is the distance below the line of the node. */
export const MARKS = {
  write: { says: 'A client writes', colour: '--accent', shape: dot, offset: 0 },
  acknowledged: { says: 'A write is acknowledged', colour: '--good', shape: ring(2.5), offset: -8 },
  failed: { says: 'A write failed', colour: '--bad', shape: letter('×'), offset: 12 },
  unknown: { says: 'A write got no answer', colour: '--warn', shape: letter('?'), offset: 20 },
  grant: { says: 'A lock or task is granted', colour: '--good', shape: letter('['), offset: 20 },
  release: { says: 'It is released', colour: '--good', shape: letter(']'), offset: 20 },
  expiry: { says: 'Its lease expires', colour: '--bad', shape: letter(']'), offset: 20 },
  disk: { says: 'Disk activity', colour: '--muted', shape: box(2, 6), offset: 9 },
  link: { says: 'A link opens or closes', colour: '--report', shape: box(2, 6), offset: -14 },
  start: { says: 'The node starts', colour: '--good', shape: play, offset: 0 },
  stop: { says: 'The node stops', colour: '--bad', shape: box(10, 10), offset: 0 },
  alert: { says: 'The node raises an alert', colour: '--bad', shape: letter('!'), offset: -16 },
};

/** The user cannot hide these symbols. */
export const FIXED = {
  unfinished: { says: 'A message that never arrived', colour: '--muted', shape: dashes },
  lost: { says: 'The network dropped it, or a cut delayed it', colour: '--bad', shape: letter('×') },
  fault: { says: 'A fault affects this node', colour: '--bad', shape: shade },
  collided: { says: 'A write that collided', colour: '--bad', shape: diamond },
  related: { says: 'A write before the failure', colour: '--bad', shape: diamond },
  finding: { says: 'A check failed here', colour: '--bad', shape: ring(9) },
  cursor: { says: 'The cursor', colour: '--warn', shape: bar },
};

/** Clears a canvas, and fits it to its element. The pen gains `use(colour)` and `mark(symbol, x, y)`. */
export function penOf(canvas) {
  const [pen, style, colours] = [canvas.getContext('2d'), getComputedStyle(canvas), {}];
  [canvas.width, canvas.height] = [canvas.clientWidth * devicePixelRatio, canvas.clientHeight * devicePixelRatio];
  pen.scale(devicePixelRatio, devicePixelRatio);
  pen.use = (colour) => (pen.fillStyle = pen.strokeStyle = colours[colour] ??= style.getPropertyValue(colour));
  pen.mark = ({ colour, shape }, x, y) => [pen.use(colour), pen.beginPath(), shape(pen, x, y)];
  return pen;
}
