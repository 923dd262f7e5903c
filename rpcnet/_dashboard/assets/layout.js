// Where the members are on the map: on a ring, in order of their zones and names. When there are many, the ring has
// several rows. A partitioned cluster has two rings: this side, and the members that are out of reach.

const MIN_HOLE = 0.45; // the share of a ring's radius that stays free for the text in its centre
const LARGEST = 30; // the largest distance between two members, in pixels
const MOST_LABELS = 36;
export const LONGEST = 14; // the most letters of a name that are shown
const LETTER = 7; // the width of a letter, in pixels
const ZONE_LABEL = 26; // the margin around a ring for labels, in pixels

const order = new Intl.Collator("en", { numeric: true });
const zoneOf = ({ record }) => record.tags.zone ?? "";

/**
 * @param {Array} members - of the store, each with its record.
 * @param {(member: object) => boolean} isLost - whether a member is on the other side of a partition.
 * @returns spots by id (`x`, `y`, `angle`, `room`), and the rings (`x`, `y`, `radius`, `hole`, `count`, `zones`).
 */
export function place(members, isLost, width, height) {
  const sorted = members.toSorted((a, b) => order.compare(zoneOf(a), zoneOf(b)) || order.compare(a.record.name, b.record.name));
  const here = sorted.filter((member) => !isLost(member));
  const lost = sorted.filter(isLost);
  const spots = new Map();
  const rings = circles(here.length, lost.length, width, height).map((circle, number) =>
    ring(number ? lost : here, circle, spots));
  return { spots, rings };
}

/** Return the area for each ring: its centre, half its width (`wide`) and half its height (`high`). */
function circles(here, lost, width, height) {
  const middle = { x: width / 2, y: height / 2 };
  if (!lost) return [{ ...middle, wide: width / 2, high: height / 2 }];
  const isWide = width >= height;
  const gap = 44;
  const long = Math.max(width, height) - gap;
  const share = Math.min(0.64, Math.max(0.36, Math.sqrt(here) / (Math.sqrt(here) + Math.sqrt(lost))));
  const rooms = [(long * share) / 2, (long * (1 - share)) / 2];
  const centres = [rooms[0], long + gap - rooms[1]];
  return rooms.map((room, number) =>
    isWide ? { x: centres[number], y: middle.y, wide: room, high: height / 2 } : { x: middle.x, y: centres[number], wide: width / 2, high: room });
}

/**
 * Arrange members in one area, add their positions to `spots`, and return the ring. A row is one of the ring's
 * concentric circles, and a column has the members at the same angle. An empty column separates two zones.
 */
function ring(members, { x, y, wide, high }, spots) {
  const zones = zonesOf(members);
  const gaps = zones.length > 1 ? zones.length : 0;
  const around = gaps || members.length <= MOST_LABELS ? ZONE_LABEL : 14;
  const label = 26 + LETTER * Math.min(LONGEST, Math.max(0, ...members.map(({ record }) => record.name.length)));
  const narrow = Math.min(wide - label, high - around - 6); // a name stands above the topmost member
  const isLabelled = members.length <= MOST_LABELS && narrow > 60 && rowsFor(members.length, gaps, narrow).rows === 1;
  const radius = isLabelled ? narrow : Math.max(20, Math.min(wide, high) - around);
  const { rows, distance } = rowsFor(members.length, gaps, radius);
  const columns = zones.reduce((sum, zone) => sum + Math.ceil(zone.members.length / rows) + (gaps ? 1 : 0), 0);
  const step = (2 * Math.PI) / Math.max(columns, 1);
  let column = gaps ? 0.5 : 0;
  const arcs = [];
  for (const zone of zones) {
    const first = column;
    zone.members.forEach((member, number) => {
      const angle = (column + Math.floor(number / rows)) * step - Math.PI / 2;
      const from = radius - (number % rows) * distance;
      spots.set(member.record.id, { x: x + from * Math.cos(angle), y: y + from * Math.sin(angle), angle, room: distance, isLabelled });
    });
    column += Math.ceil(zone.members.length / rows);
    arcs.push({ name: zone.name, from: (first - 0.4) * step - Math.PI / 2, to: (column - 0.6) * step - Math.PI / 2 });
    column += gaps ? 1 : 0;
  }
  const hole = radius - (rows - 1) * distance - distance / 2;
  return { x, y, radius, hole, wide, high, count: members.length, zones: gaps ? arcs : [], isLabelled };
}

function zonesOf(members) {
  const zones = [];
  for (const member of members) {
    if (zones.at(-1)?.name !== zoneOf(member)) zones.push({ name: zoneOf(member), members: [] });
    zones.at(-1).members.push(member);
  }
  return zones;
}

/** Return the number of rows that leaves the largest distance between neighbours in the innermost row. */
function rowsFor(count, gaps, radius) {
  let best = { rows: 1, distance: 0 };
  for (let rows = 1; rows <= 24; rows += 1) {
    const columns = Math.ceil(count / rows) + gaps;
    const distance = Math.min(LARGEST, (2 * Math.PI * radius) / (columns + 2 * Math.PI * (rows - 1)));
    if (radius - (rows - 1) * distance < MIN_HOLE * radius) break;
    if (distance > best.distance) best = { rows, distance };
  }
  return best;
}
