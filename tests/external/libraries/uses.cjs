// uses.cjs NAME PORT…: one use of a Node library against these members. Without arguments, lists the uses.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const IoRedis = require("ioredis");
const nodeRedis = require("redis");

const [name, ...ports] = process.argv.slice(2);
const members = ports.map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const url = `redis://127.0.0.1:${ports[0]}`;

const uses = {
  async connect_redis_keeps_sessions() {
    const { RedisStore } = require("connect-redis");
    const store = new RedisStore({ client: await nodeRedis.createClient({ url }).connect() });
    const [set, get, touch] = ["set", "get", "touch"].map((method) => promisify(store[method]).bind(store));
    const ids = Array.from({ length: 300 }, (_, n) => `visitor${n}`);
    await Promise.all(ids.map((id) => set(id, { id, cookie: {} })));
    await Promise.all(ids.map((id) => touch(id, { cookie: {} })));
    assert.equal((await get("visitor299")).id, "visitor299");
  },

  async keyv_clears_thousands() {
    const cache = require("@keyv/redis").createKeyv(url, { namespace: "pages" });
    await cache.set("first", 1);
    await Promise.all(Array.from({ length: 2000 }, (_, n) => cache.set(`page${n}`, n)));
    const direct = new IoRedis(members[1]);
    assert.equal(await direct.dbsize(), 2001);
    await cache.clear();
    assert.equal(await direct.dbsize(), 0);
  },

  async redlock_locks() {
    const Redlock = require("redlock");
    const [here, there] = members.map((member) => new Redlock([new IoRedis(member)], { retryCount: 0 }));
    const lock = await here.lock("report", 60000);
    await assert.rejects(there.lock("report", 60000));
    await (await lock.extend(60000)).unlock();
    await there.lock("report", 60000);
  },

  // All members are one store: the first client takes the key, and the others find it taken.
  async redlock_needs_one_client_for_the_cluster() {
    const Redlock = require("redlock");
    const oneEach = new Redlock(members.map((member) => new IoRedis(member)), { retryCount: 0 });
    await assert.rejects(oneEach.lock("report", 60000));
    const bySentinel = new Redlock([new IoRedis({ sentinels: members, name: "raftmap" })], { retryCount: 0 });
    await (await bySentinel.lock("other", 60000)).unlock();
  },

  async redis_semaphore_locks() {
    const { Mutex } = require("redis-semaphore");
    const [here, there] = members.map((member) => new Mutex(new IoRedis(member), "report", { acquireAttemptsLimit: 1 }));
    assert.deepEqual([await here.tryAcquire(), await there.tryAcquire()], [true, false]);
    await here.release();
    assert(await there.tryAcquire());
  },

  async rate_limiter_flexible_limits() {
    const { RateLimiterRedis } = require("rate-limiter-flexible");
    const limiters = members.map((member) => new RateLimiterRedis({ storeClient: new IoRedis(member), points: 10, duration: 600 }));
    const calls = await Promise.allSettled(Array.from({ length: 30 }, (_, n) => limiters[n % 3].consume("visitor")));
    assert.equal(calls.filter((call) => call.status === "fulfilled").length, 10);
    assert.equal((await limiters[0].get("visitor")).consumedPoints, 30);
  },
};

async function count(increment, send) {
  for (;; await sleep(10)) {
    try {
      const value = await increment("counter");
      const [, port] = await send(["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "raftmap"]);
      console.log(`counted ${port} ${value}`);
    } catch (error) {
      console.log(String(error));
    }
  }
}

const counters = {
  async count_with_ioredis() {
    const master = new IoRedis({ sentinels: members, name: "raftmap" }).on("error", console.log);
    await count((key) => master.incr(key), (words) => master.call(...words));
  },

  async count_with_node_redis() {
    const master = nodeRedis.createSentinel({ sentinelRootNodes: members, name: "raftmap" }).on("error", console.log);
    await master.connect();
    await count((key) => master.incr(key), (words) => master.sendCommand(false, words));
  },
};

if (name) {
  (uses[name] ?? counters[name])().then(() => process.exit(0));
} else {
  console.log(Object.keys(uses).join(" "));
}
