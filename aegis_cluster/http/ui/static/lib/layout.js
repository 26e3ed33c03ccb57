// Places the nodes of a directed graph in rows, so that edges run downwards and seldom cross.

export const NODE_WIDTH = 196;
const PASSING_WIDTH = 8; // an edge that passes a row keeps a lane in it
const GAP = 16;
const ROW_GAP = 34;
const SWEEPS = 4;

/** Splits `nodes` ({id, height}) and `edges` ([from, to]) into the parts that are connected. */
export function connected(nodes, edges) {
  const roots = new Map(nodes.map(({ id }) => [id, id]));
  const root = (id) => {
    while (roots.get(id) !== id) id = roots.get(id);
    return id;
  };
  for (const [from, to] of edges) roots.set(root(to), root(from));
  const parts = new Map(nodes.map(({ id }) => [root(id), { nodes: [], edges: [] }]));
  for (const node of nodes) parts.get(root(node.id)).nodes.push(node);
  for (const edge of edges) parts.get(root(edge[0])).edges.push(edge);
  return [...parts.values()];
}

/** The row of each node. An edge that closes a circle does not count. */
function rowsOf(nodes, edges) {
  const targets = new Map(nodes.map(({ id }) => [id, []]));
  for (const [from, to] of edges) targets.get(from).push(to);
  const [order, seen, fed] = [[], new Set(), new Set(edges.map(([, to]) => to))];
  const visit = (id) => {
    if (seen.has(id)) return;
    seen.add(id);
    targets.get(id).forEach(visit);
    order.unshift(id);
  };
  for (const isFed of [false, true]) for (const { id } of nodes) if (fed.has(id) === isFed) visit(id);
  const [rows, place] = [new Map(order.map((id) => [id, 0])), new Map(order.map((id, index) => [id, index]))];
  const later = (id) => targets.get(id).filter((to) => place.get(to) > place.get(id));
  for (const id of order) for (const to of later(id)) rows.set(to, Math.max(rows.get(to), rows.get(id) + 1));
  for (const id of order) if (!fed.has(id) && later(id).length) rows.set(id, Math.min(...later(id).map((to) => rows.get(to))) - 1);
  return rows;
}

/** Moves each box of a row as near to the middle of its neighbours as the others let it. */
function settle(row, side, keepsOrder) {
  const wanted = (box) => (box[side].length ? box[side].reduce((sum, other) => sum + other.x, 0) / box[side].length : box.x);
  const wishes = new Map(row.map((box) => [box, wanted(box)]));
  if (!keepsOrder) row.sort((a, b) => wishes.get(a) - wishes.get(b));
  let edge = -Infinity;
  for (const box of row) {
    box.x = Math.max(wishes.get(box), edge + box.width / 2);
    edge = box.x + box.width / 2 + GAP;
  }
  const shift = row.reduce((sum, box) => sum + wishes.get(box) - box.x, 0) / row.length;
  for (const box of row) box.x += shift;
}

function pathOf(boxes, isUpward) {
  const side = isUpward ? 24 : 0; // beside the edge in the other direction
  const points = boxes.flatMap(({ x, y, height, node }) => [y, y + height].map((at) => [x + (node ? side : 0), at])).slice(1, -1);
  if (isUpward) points.reverse();
  const [x, y] = points.at(-1);
  const curves = points.slice(1).map(([toX, toY], index) => {
    const [fromX, fromY] = points[index];
    return `C${fromX} ${(fromY + toY) / 2} ${toX} ${(fromY + toY) / 2} ${toX} ${toY}`;
  });
  const back = isUpward ? 6 : -6;
  return `M${points[0].join(" ")}${curves.join("")}M${x - 4} ${y + back}L${x} ${y}L${x + 4} ${y + back}`;
}

/** Returns {width, height, boxes, lines}. A box has its node, its centre `x` and its top `y`. */
export function layout({ nodes, edges }) {
  const [rowOf, rows] = [rowsOf(nodes, edges), []];
  const add = (row, width, node) => {
    const box = { row, width, node, x: 0, above: [], below: [] };
    (rows[row] ??= []).push(box);
    return box;
  };
  const boxes = new Map(nodes.map((node) => [node.id, add(rowOf.get(node.id), NODE_WIDTH, node)]));
  const chains = edges.map((edge) => {
    const [top, bottom] = edge.map((id) => boxes.get(id)).sort((a, b) => a.row - b.row);
    const chain = [top, ...Array.from({ length: bottom.row - top.row - 1 }, (_, step) => add(top.row + step + 1, PASSING_WIDTH)), bottom];
    chain.slice(1).forEach((box, index) => (box.above.push(chain[index]), chain[index].below.push(box)));
    return { edge, chain, isUpward: top.node.id !== edge[0] };
  });
  const filled = rows.filter(Boolean);
  for (let sweep = 0; sweep <= SWEEPS; sweep++) {
    for (const row of sweep % 2 ? filled.toReversed() : filled) settle(row, sweep % 2 ? "below" : "above", sweep === SWEEPS);
  }
  const all = filled.flat();
  const left = Math.min(...all.map((box) => box.x - box.width / 2));
  let top = 0;
  for (const row of filled) {
    const height = Math.max(...row.map((box) => box.node?.height ?? 0));
    for (const box of row) Object.assign(box, { x: Math.round(box.x - left), y: top, height: box.node?.height ?? height });
    top += height + ROW_GAP;
  }
  return {
    width: Math.max(...all.map((box) => box.x + box.width / 2)),
    height: top - ROW_GAP,
    boxes: [...boxes.values()],
    lines: chains.map(({ edge, chain, isUpward }) => ({ edge, path: pathOf(chain, isUpward) })),
  };
}
