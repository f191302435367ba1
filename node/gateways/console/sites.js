// The nodes and disks of all datacenters. The node that serves the page gets them from the others.

import { badge, h } from "./dom.js";
import { allDisks, diskTable } from "./storage.js";

/** A page does not wait longer for one datacenter, in milliseconds. */
const WAIT = 4000;

/** @typedef {{name: string, listing: any, reason: string}} Site `listing` is null if it is unknown. */

/** @param {import("./api.js").Api} api @param {{name: string}[]} datacenters @returns {Promise<Site[]>} */
export function disksOf(api, datacenters) {
  const late = new Promise((_, reject) => setTimeout(reject, WAIT, new Error("It does not respond.")));
  late.catch(() => {});
  const one = (/** @type {{name: string}} */ { name }) =>
    Promise.race([api.get(`disks/${encodeURIComponent(name)}`), late]).then(
      (listing) => ({ name, listing, reason: "" }),
      (error) => ({ name, listing: null, reason: error.message }),
    );
  return Promise.all(datacenters.map(one));
}

/**
 * In bytes. Disks that share a file system share their free space.
 * @param {any} listing
 */
export function capacityOf(listing) {
  const disks = allDisks(listing).filter((disk) => disk.state !== "failed");
  const systems = new Map(
    disks.map((disk) => [`${disk.node} ${disk.device_number ?? disk.path}`, disk.free_bytes ?? 0]),
  );
  const sum = (/** @type {number[]} */ values) => values.reduce((sum, value) => sum + value, 0);
  return { used: sum(disks.map((disk) => disk.occupied_bytes)), free: sum([...systems.values()]) };
}

/** @param {import("./app.js").Context} context @param {Site[]} sites */
export const siteTables = (context, sites) =>
  sites.map(({ name, listing, reason }) =>
    h(
      "div.site-disks",
      {},
      h("h3", {}, name),
      listing
        ? [
            Object.values(listing.silent).map((text) => h("p", {}, badge("bad", String(text)))),
            diskTable(context, allDisks(listing), name),
          ]
        : h("p", {}, badge("bad", reason)),
    ),
  );
