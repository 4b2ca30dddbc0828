// BullMQ on one Redis. Like Folkmoot, it keeps finished jobs and their results by default.

import { createRequire } from "node:module";

import { Queue, Worker } from "bullmq";

import { untilCount } from "./servers.mjs";

/** @returns {Promise<import("./workloads.mjs").System>} */
export async function connect({ addresses }) {
  const [host, port] = addresses[0].split(":");
  const { version } = createRequire(import.meta.url)("bullmq/package.json");
  return {
    library: `BullMQ ${version}`,
    queue: (name) => queue({ host, port: Number(port) }, name),
    // Redis does not count its syncs.
    counters: async () => ({}),
  };
}

function queue(connection, name) {
  const jobs = new Queue(name, { connection });
  return {
    push: (payload) => jobs.add("job", payload),

    untilWaiting: (count) => untilCount("jobs wait", count, () => jobs.getWaitingCount()),

    async work({ count, clients, concurrency }, handler) {
      const handle = async (job) => handler(job.data);
      const workers = Array.from({ length: clients }, () => new Worker(name, handle, { connection, concurrency }));
      let completed = 0;
      await new Promise((resolve, reject) => {
        const onCompleted = () => ++completed === count && resolve();
        for (const worker of workers) worker.on("error", reject).on("completed", onCompleted);
      });
      return () => Promise.all(workers.map((worker) => worker.close()));
    },

    async results() {
      return (await jobs.getCompleted()).map((job) => job.returnvalue);
    },
  };
}
