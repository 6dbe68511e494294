// Uses the Node.js client etcd3 against the endpoint in the first argument. `clients.py` runs it.
// With the second argument `hold`, it only holds the lock `jobs` until it is killed.
const assert = require('node:assert/strict');
const { once } = require('node:events');
const { Etcd3, EtcdLockFailedError } = require('etcd3');

const client = new Etcd3({ hosts: process.argv[2] });

const steps = {
  async 'put, get, prefix, delete, transaction'() {
    await client.put('kv/a').value('1');
    await client.put('kv/b').value('2');
    assert.equal(await client.get('kv/a').string(), '1');
    assert.deepEqual(await client.getAll().prefix('kv/').strings(), { 'kv/a': '1', 'kv/b': '2' });
    const swap = () => client.if('kv/a', 'Value', '==', '1').then(client.put('kv/a').value('3'));
    assert.equal((await swap().commit()).succeeded, true);
    assert.equal((await swap().commit()).succeeded, false);
    assert.equal((await client.delete().prefix('kv/')).deleted, '2');
  },

  async 'software transactions'() {
    const increment = () =>
      client.stm({ retries: 100 }).transact(async (tx) => {
        await tx.put('counter').value(((await tx.get('counter').number()) ?? 0) + 1);
      });
    await Promise.all(Array.from({ length: 10 }, increment));
    assert.equal(await client.get('counter').number(), 10);
  },

  async watch() {
    const watcher = await client.watch().prefix('watch/').withPreviousKV().create();
    const [[created]] = await Promise.all([once(watcher, 'put'), client.put('watch/a').value('1')]);
    assert.equal(String(created.value), '1');
    const [[, old]] = await Promise.all([once(watcher, 'delete'), client.delete().key('watch/a')]);
    assert.equal(String(old.value), '1');
    await watcher.cancel();
  },

  async lease() {
    const lease = client.lease(3);
    await lease.put('leased').value('1');
    for (let count = 0; count < 4; count++) await once(lease, 'keepaliveSucceeded');
    assert.equal(await client.get('leased').string(), '1');
    const lost = once(lease, 'lost');
    await client.leaseClient.leaseRevoke({ ID: await lease.grant() });
    await lost;
    assert.equal(await client.get('leased').string(), null);
  },

  async lock() {
    const first = await client.lock('lock').acquire();
    await assert.rejects(client.lock('lock').acquire(), EtcdLockFailedError);
    await first.release();
    assert.equal(await client.lock('lock').do(() => 'inside'), 'inside');
  },

  async election() {
    const election = client.election('chief');
    const first = await election.campaign('a').wait();
    const second = election.campaign('b');
    const elected = second.wait();
    await first.proclaim('a2');
    assert.equal(await election.leader(), 'a2');
    await first.resign();
    await elected;
    assert.equal(await election.leader(), 'b');
    await second.resign();
  },
};

async function main() {
  if (process.argv[3] === 'hold') {
    await client.lock('jobs').acquire();
    console.log('acquired');
    return;
  }
  for (const [name, step] of Object.entries(steps)) {
    await step();
    console.log(name);
  }
  process.exit(0);
}

main();
