// The scenarios "simple", "blocking", "steady" and "members" with the RocketMQ 5 SDK for Node. See interop/README.md.
'use strict';

const { execSync } = require('node:child_process');
const crypto = require('node:crypto');
const readline = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');

const options = Object.fromEntries(process.argv.slice(2).map(argument => argument.split('=')));

// With ca=FILE the SDK uses TLS. Its gRPC library reads the variable when it is loaded.
const sslEnabled = 'ca' in options;
if (sslEnabled) {
  process.env.GRPC_DEFAULT_SSL_ROOTS_FILE_PATH = options.ca;
  // That library sends the endpoint's host as the TLS server name, for which Node.js refuses an address.
  options.endpoint = options.endpoint.replace('127.0.0.1', 'localhost');
}
const { ConsumeResult, Producer, PushConsumer, SimpleConsumer } = require('rocketmq-client-nodejs');

const scenario = [ 'blocking', 'steady', 'members' ].find(name => name in options) ?? 'simple';

function emit(e, fields) {
  console.log(JSON.stringify({ s: scenario, e, ...fields }));
}

function describe(m) {
  const sha = crypto.createHash('sha256').update(m.body).digest('hex');
  return { sha, tags: m.tag, keys: m.keys.join(' '), props: Object.fromEntries(m.properties) };
}

async function receive(consumer, count) {
  while (count > 0) {
    const messages = await consumer.receive(16, 600000).catch(async error => { // the broker is restarting
      emit('retry', { error: String(error) });
      await sleep(100);
      return [];
    });
    for (const m of messages) {
      await consumer.ack(m);
      emit('got', { id: m.messageId, again: m.deliveryAttempt - 1, ...describe(m) });
      count--;
    }
  }
}

async function simple() {
  const producer = new Producer({ endpoints: options.endpoint, sslEnabled, namespace: '' });
  await producer.startup();
  const consumer = new SimpleConsumer({
    endpoints: options.endpoint, sslEnabled, namespace: '', consumerGroup: 'simple', subscriptions: new Map([['simple', '*']]),
  });
  await consumer.startup();
  for (let i = 0; i < 10; i++) {
    const m = { topic: 'simple', tag: 'A', keys: [`k${i}`], properties: new Map([['n', `${i}`]]), body: Buffer.from(`grün ${i}`) };
    emit('sent', { id: (await producer.send(m)).messageId, ...describe(m) });
  }
  await producer.shutdown();
  await receive(consumer, 10 + Number(options.before));
  emit('ready');
  await receive(consumer, 1);
  await consumer.shutdown();
  emit('done');
}

// The body of a message has three times in seconds: for how long its listener blocks the only
// thread, for how long it then awaits a timer, and for how long other work blocks the thread soon
// after the listener has returned. The consumer runs until the harness ends the process.
async function blocking() {
  const messageListener = {
    async consume(m) {
      emit('got', { again: m.deliveryAttempt - 1, ...describe(m) });
      const [ blocks, awaits, blocksLater ] = m.body.toString().split(' ').map(Number);
      execSync(`sleep ${blocks}`);
      await sleep(awaits * 1000);
      setTimeout(() => execSync(`sleep ${blocksLater}`), 1000);
      return ConsumeResult.SUCCESS;
    },
  };
  const consumer = new PushConsumer({
    endpoints: options.endpoint, sslEnabled, namespace: '', consumerGroup: scenario, subscriptions: new Map([[scenario, '*']]), messageListener,
  });
  await consumer.startup();
  emit('ready');
  await sleep(600000);
}

// Sends until the harness ends the process.
async function steady() {
  const sessionCredentials = { accessKey: options.user, accessSecret: options.password };
  const producer = new Producer({ endpoints: options.endpoint, sslEnabled, namespace: '', sessionCredentials });
  await producer.startup();
  for (;; await sleep(50)) {
    await producer.send({ topic: scenario, body: Buffer.from('node') })
      .then(() => emit('sent', { at: Date.now() }), error => emit('retry', { error: String(error) }));
  }
}

// Runs push consumers and a producer. interop/clients/members_full_test.go describes the input and output.
async function members() {
  const settings = { endpoints: options.endpoint, namespace: '' };
  let producer;

  async function started(client) {
    await client.startup();
    return client;
  }

  async function send(topic, body, dueSeconds) {
    producer ??= await started(new Producer({ ...settings, topic }));
    const deliveryTimestamp = dueSeconds > 0 ? new Date(dueSeconds * 1000) : undefined;
    await producer.send({ topic, body: Buffer.from(body), deliveryTimestamp });
  }

  function startConsumer(member, group, topic, tags) {
    const messageListener = {
      async consume(m) {
        console.log('got', group, member, topic, m.body.toString());
        return ConsumeResult.SUCCESS;
      },
    };
    const subscriptions = new Map([[ topic, tags ]]);
    return started(new PushConsumer({ ...settings, consumerGroup: group, subscriptions, messageListener }));
  }

  const running = new Map();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const words = line.split(' ');
    try {
      if (words[0] === 'stop') {
        await running.get(words[1]).shutdown();
      } else if (words[0] === 'send') {
        await send(words[2], words[3], Number(words[4]));
      } else {
        running.set(words[1], await startConsumer(...words.slice(1)));
      }
      console.log('ok', line);
    } catch (error) {
      console.log('failed', String(error));
    }
  }
}

({ simple, blocking, steady, members })[scenario]().catch(error => emit('failed', { error: error.stack })).finally(() => process.exit());
