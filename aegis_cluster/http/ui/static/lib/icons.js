// Line drawings on a grid of 20 by 20.

import { h } from "./dom.js";

const PATHS = {
  overview: "M2 11h3.5l2.5-7 4 12 2.5-5H18",
  topics: "M3 5h14M3 10h14M3 15h9",
  consumers: "M7.5 2.5h5v4h-5zM2.5 13.5h5v4h-5zM12.5 13.5h5v4h-5zM10 6.5V10M5 13.5V10h10v3.5",
  groups: "M7.5 9a2.75 2.75 0 1 0 0-5.5 2.75 2.75 0 0 0 0 5.5M2 16.5c0-6 11-6 11 0M13 4c2.5.5 2.5 4.2 0 4.7M15 12.3c2 .6 3 2 3 4.2",
  queues: "M2.5 11 5 4h10l2.5 7v5h-15zM2.5 11H7l1 2h4l1-2h4.5",
  tasks: "M3 5.5 4.5 7l3-3M3 13.5 4.5 15l3-3M11 5.5h6M11 13.5h6",
  schedules: "M3 5h14v12H3zM3 9h14M7 3v3M13 3v3",
  later: "M10 17.5a7.5 7.5 0 1 0 0-15 7.5 7.5 0 0 0 0 15M10 6v4l2.5 2",
  streams: "M5 7a2 2 0 1 0 0-4 2 2 0 0 0 0 4M5 17a2 2 0 1 0 0-4 2 2 0 0 0 0 4M5 7v6M10.5 5H17M10.5 15H17M10.5 10H15",
  feeds: "M4 5c0-3.3 12-3.3 12 0S4 8.3 4 5v10c0 3.3 12 3.3 12 0V5M4 10c0 3.3 12 3.3 12 0",
  views: "M2.5 3.5h15v13h-15zM2.5 8h15M2.5 12.2h15M8 8v8.5",
  schemas: "M7.5 3C3 3 7 10 3 10c4 0 0 7 4.5 7M12.5 3C17 3 13 10 17 10c-4 0 0 7-4.5 7",
  work: "M3 6.5h13M13 3.5l3 3-3 3M17 13.5H4M7 10.5l-3 3 3 3",
  sql: "M2.5 3.5h15v13h-15zM6 8l2.5 2L6 12M11 12.5h3",
  explain: "M10 17.5a7.5 7.5 0 1 0 0-15 7.5 7.5 0 0 0 0 15M7.8 8c0-2.8 4.4-2.8 4.4 0 0 1.5-2.2 1.5-2.2 3M10 13.8v.1",
  search: "M9 14.5a5.5 5.5 0 1 0 0-11 5.5 5.5 0 0 0 0 11M13 13l4 4",
  theme: "M16.5 12A7 7 0 1 1 8 3.5c-1 5.5 3 9.5 8.5 8.5",
  menu: "M3 5h14M3 10h14M3 15h14",
  open: "M8 5l5 5-5 5",
  send: "M17 3 3 8.5l6 2.5 2.5 6zM17 3l-8 8",
  download: "M10 3v10M6 9l4 4 4-4M4 17h12",
};

export const icon = (name) =>
  h("svg.icon", { viewBox: "0 0 20 20", "aria-hidden": "true" }, h("path", { d: PATHS[name] }));
