// The map: all members on one canvas, redrawn only while something moves.

import { LONGEST, place } from "./layout.js";
import { VITALS } from "./store.js";
import { counted, looks, number } from "./words.js";

// An arc around a member shows its phi: the evidence that the member has failed.
const QUIET = 2; // phi below which no arc is drawn
const SUSPICIOUS = 8; // phi at which the arc is a full circle
const PULSE = 1200; // milliseconds for which a growing circle marks a change of state
const NEAR = 18; // pixels within which the pointer selects a member
const isCalm = matchMedia("(prefers-reduced-motion: reduce)");

export class MemberMap {
  constructor(canvas, tip, store, open) {
    Object.assign(this, { canvas, tip, store, open });
    this.context = canvas.getContext("2d");
    this.drawn = new Map(); // by id: the member's dot, with its current values and the `wanted` ones
    this.found = null; // the ids that the search has found
    this.pointed = null;
    new ResizeObserver(() => this.resize()).observe(canvas);
    canvas.addEventListener("pointermove", (event) => this.point(this.near(event)));
    canvas.addEventListener("pointerleave", () => this.point(null));
    canvas.addEventListener("click", (event) => this.choose(this.near(event)));
    canvas.addEventListener("keydown", (event) => this.press(event));
    canvas.addEventListener("blur", () => this.point(null));
  }

  resize() {
    const { width, height } = this.canvas.getBoundingClientRect();
    if (!width) return;
    const scale = devicePixelRatio;
    Object.assign(this.canvas, { width: Math.round(width * scale), height: Math.round(height * scale) });
    this.context.setTransform(scale, 0, 0, scale, 0, 0);
    Object.assign(this, { width, height });
    this.recolour();
  }

  recolour() {
    const style = getComputedStyle(document.documentElement);
    const names = ["paper", "ink", "soft", "line", "alive", "suspect", "failed", "left"];
    this.colours = Object.fromEntries(names.map((name) => [name, style.getPropertyValue(`--${name}`).trim()]));
    this.colours.slow = this.colours.alive;
    this.colours.draining = this.colours.alive;
    this.colours.unknown = this.colours.left;
    this.update();
  }

  /** Compute the new position of each member, and start the animation towards it. */
  update() {
    if (!this.width || !this.colours) return;
    const members = [...this.store.members.values()];
    const { spots, rings } = place(members, (member) => this.store.isLost(member), this.width, this.height);
    const busiest = Math.max(8, ...members.map((member) => member.vitals[VITALS.load] ?? 0));
    for (const id of this.drawn.keys()) if (!spots.has(id)) this.drawn.delete(id);
    for (const member of members) {
      const spot = spots.get(member.record.id);
      const load = member.vitals[VITALS.load] != null && member.record.state === "alive" ? Math.sqrt((member.vitals[VITALS.load] ?? 0) / busiest) : 0.6;
      const size = Math.min(11, spot.room * 0.36) * (0.62 + 0.38 * load);
      const look = looks(member.record);
      const known = this.drawn.get(member.record.id);
      const dot = known ?? { x: rings[0].x, y: rings[0].y, size: 0, phi: 0, look };
      if (dot.look !== look) dot.changed = performance.now();
      Object.assign(dot, { look, member, spot, wanted: { x: spot.x, y: spot.y, size, phi: member.vitals[VITALS.phi] ?? 0 } });
      this.drawn.set(member.record.id, dot);
    }
    this.rings = rings;
    if (this.drawn.has(this.pointed)) this.describe(this.drawn.get(this.pointed));
    this.move();
  }

  move() {
    if (this.frame) return;
    const step = (now) => {
      this.frame = this.advance(now) ? requestAnimationFrame(step) : null;
      this.draw(now);
    };
    this.frame = requestAnimationFrame(step);
  }

  /** Move each dot one step towards its `wanted` values; return whether another frame is needed. */
  advance(now) {
    let moves = false;
    for (const dot of this.drawn.values()) {
      for (const [name, wanted] of Object.entries(dot.wanted)) {
        const rest = wanted - dot[name];
        const isThere = isCalm.matches || Math.abs(rest) < 0.1;
        dot[name] = isThere ? wanted : dot[name] + rest * 0.16;
        moves ||= !isThere;
      }
      moves ||= now - dot.changed < PULSE;
    }
    return moves;
  }

  draw(now) {
    const { context, colours } = this;
    context.clearRect(0, 0, this.width, this.height);
    if (this.rings.length > 1) this.drawCut(...this.rings);
    this.rings.forEach((ring, side) => this.drawRing(ring, side));
    for (const dot of this.drawn.values()) {
      context.globalAlpha = !this.found || this.found.has(dot.member.record.id) ? 1 : 0.14;
      this.drawDot(dot, now);
    }
    context.globalAlpha = 1;
    const pointed = this.drawn.get(this.pointed);
    if (pointed) this.circle(pointed, pointed.size + 5, colours.ink, 1.5);
  }

  drawDot(dot, now) {
    const { context, colours } = this;
    const colour = colours[dot.look];
    const { x, y, size, phi, spot } = dot;
    context.fillStyle = context.strokeStyle = colour;
    context.lineWidth = Math.max(1, size * 0.28);
    context.beginPath();
    SHAPES[dot.look](context, x, y, size);
    if (phi >= QUIET && size > 3.5) {
      context.beginPath();
      context.lineWidth = 1.5;
      context.arc(x, y, size + 3, -Math.PI / 2, -Math.PI / 2 + Math.min(1, phi / SUSPICIOUS) * 2 * Math.PI);
      context.stroke();
    }
    if (dot.member.record.id === this.store.cluster.here) this.circle(dot, size + 6, colours.soft, 1, [2, 3]);
    const age = Math.max(0, (now - dot.changed) / PULSE); // The time of a slow frame lies before the change.
    if (age < 1) {
      context.globalAlpha *= 1 - age;
      this.circle(dot, size + 30 * age, colour, 2);
    }
    if (spot.isLabelled) this.label(dot);
  }

  label({ x, y, size, spot, member, look }) {
    const { context, colours } = this;
    const isRight = Math.cos(spot.angle) > -0.01;
    const far = size + 10;
    context.fillStyle = look === "alive" ? colours.soft : colours.ink;
    context.font = `12px ${FONT}`;
    context.textBaseline = "middle";
    context.textAlign = Math.abs(Math.cos(spot.angle)) < 0.08 ? "center" : isRight ? "left" : "right";
    const name = member.record.name.length > LONGEST ? `${member.record.name.slice(0, LONGEST - 1)}…` : member.record.name;
    context.fillText(name, x + far * Math.cos(spot.angle), y + (far + 2) * Math.sin(spot.angle));
  }

  drawRing(ring, side) {
    const { context, colours, store } = this;
    context.textAlign = "center";
    context.textBaseline = "middle";
    const isSplit = this.rings.length > 1;
    const total = store.total();
    const [large, small] = isSplit
      ? [String(ring.count), side ? "out of reach" : "on this side"]
      : [number(total?.[0]), "calls/s"];
    const size = Math.max(16, Math.min(46, ring.hole * 0.42));
    context.fillStyle = colours.ink;
    context.font = `300 ${size}px ${FONT}`;
    context.fillText(large, ring.x, ring.y - size * 0.16);
    context.fillStyle = colours.soft;
    context.font = `12px ${FONT}`;
    context.fillText(small, ring.x, ring.y + size * 0.62);
    if (!ring.zones.length) this.circle(ring, ring.isLabelled ? ring.hole - 4 : ring.radius + 11, colours.line, 1);
    if (!ring.isLabelled || ring.hole > 70) for (const zone of ring.zones) this.drawZone(ring, zone);
  }

  drawZone(ring, zone) {
    const { context, colours } = this;
    const radius = ring.isLabelled ? ring.hole - 4 : ring.radius + 11;
    context.strokeStyle = colours.line;
    context.lineWidth = 1;
    context.beginPath();
    context.arc(ring.x, ring.y, radius, zone.from, Math.max(zone.to, zone.from + 0.01));
    context.stroke();
    const middle = (zone.from + zone.to) / 2;
    const far = radius + (ring.isLabelled ? -12 : 9);
    context.fillStyle = colours.soft;
    context.font = `11px ${FONT}`;
    context.fillText(zone.name, ring.x + far * Math.cos(middle), ring.y + far * Math.sin(middle));
  }

  /** Draw a zigzag line between the rings of the two sides of a partition. */
  drawCut(here, there) {
    const { context } = this;
    const isWide = there.x > here.x;
    const at = isWide ? (here.x + here.wide + there.x - there.wide) / 2 : (here.y + here.high + there.y - there.high) / 2;
    const length = isWide ? this.height : this.width;
    context.strokeStyle = this.colours.failed;
    context.lineWidth = 1.5;
    context.beginPath();
    for (let along = 0, corner = 0; along <= length; along += 13, corner += 1) {
      const aside = at + [-5, 4, -2, 6][corner % 4];
      context.lineTo(isWide ? aside : along, isWide ? along : aside);
    }
    context.stroke();
  }

  circle({ x, y }, radius, colour, width, dashes = []) {
    const { context } = this;
    context.strokeStyle = colour;
    context.lineWidth = width;
    context.setLineDash(dashes);
    context.beginPath();
    context.arc(x, y, radius, 0, 2 * Math.PI);
    context.stroke();
    context.setLineDash([]);
  }

  near({ offsetX, offsetY }) {
    let [best, distance] = [null, NEAR];
    for (const [id, { x, y }] of this.drawn) {
      const far = Math.hypot(x - offsetX, y - offsetY);
      if (far < distance) [best, distance] = [id, far];
    }
    return best;
  }

  point(id) {
    if (id === this.pointed) return;
    this.pointed = id;
    const dot = this.drawn.get(id);
    this.tip.hidden = !dot;
    this.canvas.classList.toggle("pointing", Boolean(dot));
    if (dot) this.describe(dot);
    this.move();
  }

  describe({ member: { record, vitals }, look, wanted }) {
    const words = [record.name, look];
    if (vitals[VITALS.load] != null) words.push(`${counted(vitals[VITALS.load], "call")} in progress`);
    if (vitals[VITALS.phi] >= QUIET) words.push("unusually silent");
    this.tip.textContent = words.join(" · ");
    const half = this.tip.offsetWidth / 2;
    this.tip.style.left = `${Math.min(this.width - half, Math.max(half, wanted.x))}px`;
    this.tip.style.top = `${wanted.y}px`;
    this.tip.classList.toggle("below", wanted.y < 60);
  }

  choose(id) {
    const dot = this.drawn.get(id);
    if (dot) this.open(dot.member.record.name);
  }

  press(event) {
    const step = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
    if (step) {
      const ids = [...this.drawn].sort(([, a], [, b]) => a.spot.angle - b.spot.angle).map(([id]) => id);
      this.point(ids.at((ids.indexOf(this.pointed) + step) % ids.length));
    } else if (event.key === "Enter") this.choose(this.pointed);
    else return;
    event.preventDefault();
  }

}

const FONT = 'system-ui, "Segoe UI", Roboto, "Helvetica Neue", sans-serif';

const disc = (context, x, y, size) => context.arc(x, y, size, 0, 2 * Math.PI);
const SHAPES = {
  alive(context, x, y, size) {
    disc(context, x, y, size);
    context.fill();
  },
  slow(context, x, y, size) {
    context.arc(x, y, size, Math.PI / 2, 1.5 * Math.PI);
    context.fill();
    context.beginPath();
    disc(context, x, y, size);
    context.stroke();
  },
  draining(context, x, y, size) {
    disc(context, x, y, size * 0.4);
    context.fill();
    context.beginPath();
    disc(context, x, y, size);
    context.stroke();
  },
  suspect(context, x, y, size) {
    const side = Math.max(size, 3) * 1.25;
    context.moveTo(x, y - side);
    context.lineTo(x + side, y + side * 0.8);
    context.lineTo(x - side, y + side * 0.8);
    context.fill();
  },
  failed(context, x, y, size) {
    const arm = Math.max(size, 3) * 0.8;
    context.lineWidth = Math.max(1.8, arm * 0.4);
    context.moveTo(x - arm, y - arm);
    context.lineTo(x + arm, y + arm);
    context.moveTo(x + arm, y - arm);
    context.lineTo(x - arm, y + arm);
    context.stroke();
  },
  left(context, x, y, size) {
    disc(context, x, y, size * 0.85);
    context.stroke();
  },
  unknown(context, x, y, size) {
    context.rect(x - size * 0.75, y - size * 0.75, size * 1.5, size * 1.5);
    context.stroke();
  },
};
