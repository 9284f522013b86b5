// Every offered call of the JavaScript SDK. `await box()` is the sandbox, perhaps just killed.

import { deepStrictEqual as equal, ok, rejects } from 'node:assert'
import { once } from 'node:events'
import http from 'node:http'
import net from 'node:net'
import { test } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'

const { Sandbox, NotFoundError, TimeoutError } = await import(process.env.TIDEPOOL_TEST_E2B_MODULE)

const HOUR = 3_600_000
// A number that lives only in the memory of a process.
const COUNTER = 'mkfifo ask tell; while read <ask; do echo $((++n)) >tell; done'
const ASK = 'until [ -p tell ]; do sleep 0.1; done; echo >ask; cat tell'
let kills = 0

async function causeFault(fault, sandbox) {
  const cluster = net.connect(process.env.TIDEPOOL_TEST_FAULTS)
  cluster.write(`${fault} ${sandbox.sandboxId}\n`)
  equal(String(await once(cluster, 'data')), 'ok\n')
}

// Runs a test without faults and with them. `box.streaming()` spares the host, whose gateway may
// serve an open stream.
function testTwice(name, body, options = {}) {
  for (const mode of ['calm', 'killed']) {
    test(`${name} (${mode})`, { timeout: HOUR / 6 }, async (context) => {
      const sandbox = await Sandbox.create('small', { timeoutMs: HOUR, ...options })
      context.after(() => sandbox.kill())
      const suffer = async (fault) => {
        if (mode === 'killed') await causeFault(fault, sandbox)
        return sandbox
      }
      const box = () =>
        suffer(++kills % process.env.TIDEPOOL_TEST_HOST_KILL_EVERY ? 'kill-sandbox' : 'kill-host')
      box.streaming = () => suffer('kill-sandbox')
      await body(box, sandbox)
    })
  }
}

async function start(sandbox, command, options) {
  const handle = await sandbox.commands.run(command, { background: true, timeoutMs: 0, ...options })
  await handle.disconnect()
  return handle.pid
}

async function waitUntil(isDone) {
  for (let tries = 0; !(await isDone()); await sleep(100)) ok(++tries < 1200, 'it never happened')
}

const count = async (sandbox) => Number((await sandbox.commands.run(ASK)).stdout)

testTwice('commands give output and status once', async (box) => {
  const done = await (await box()).commands.run('echo $A $PWD | tee -a log', { envs: { A: 'é' } })
  equal(done.stdout, 'é /home/user\n')
  const failed = (await box()).commands.run('cat log >&2; exit 3')
  await rejects(failed, { exitCode: 3, stderr: done.stdout })
  await rejects((await box()).commands.run('sleep 1000', { timeoutMs: 1000 }), TimeoutError)
})

testTwice('background command keeps its pid and input', async (box, sandbox) => {
  const pid = await start(await box(), 'sort', { stdin: true })
  const sleeper = await start(sandbox, 'sleep 1000')
  ok(await (await box()).commands.kill(sleeper))
  equal((await (await box()).commands.list()).map((process) => process.pid), [pid])
  await (await box()).commands.sendStdin(pid, 'b\na\n')
  const handle = await (await box()).commands.connect(pid)
  await (await box.streaming()).commands.closeStdin(pid)
  equal((await handle.wait()).stdout, 'a\nb\n')
})

testTwice('terminal keeps its shell and size', async (box) => {
  let screen = ''
  const options = { timeoutMs: 0, onData: (data) => (screen += Buffer.from(data)) }
  const first = await (await box()).pty.create({ cols: 80, rows: 24, ...options })
  await first.disconnect()
  await (await box()).pty.sendInput(first.pid, Buffer.from('n=6\n'))
  await (await box()).pty.resize(first.pid, { cols: 100, rows: 30 })
  const second = await (await box()).pty.connect(first.pid, options)
  await (await box.streaming()).pty.sendInput(first.pid, Buffer.from('echo $n $(stty size)\n'))
  await waitUntil(() => screen.includes('6 30 100'))
  await second.disconnect()
  ok(await (await box()).pty.kill(first.pid))
})

testTwice('several files keep their odd names', async (box) => {
  const paths = ['/odd/a\\\\b', '/odd/a\nb', '/odd/a"b']
  const written = await (await box()).files.write(paths.map((path) => ({ path, data: path })))
  equal(written.map((file) => file.path).join(), paths.join())
})

testTwice('files keep their contents', async (box, sandbox) => {
  equal((await (await box()).files.write('d/é', 'text')).path, '/home/user/d/é')
  await (await box()).files.write([{ path: '/a/1', data: 'one' }, { path: '/a/2', data: '' }])
  await (await box()).files.write('packed', new Blob(['zzz']).stream(), { gzip: true })
  equal(await (await box()).files.read('d/é'), 'text')
  equal(await sandbox.files.read('/a/2'), '')
  for (const format of ['bytes', 'blob', 'stream']) {
    equal(await new Response(await sandbox.files.read('packed', { format })).text(), 'zzz')
  }
  ok((await fetch(await (await box()).uploadUrl('/a/1'), { method: 'POST', body: 'new' })).ok)
  equal(await (await fetch(await (await box()).downloadUrl('/a/1'))).text(), 'new')
  await rejects(sandbox.files.read('absent'), NotFoundError)
})

testTwice('entries are made, moved, watched and removed', async (box, sandbox) => {
  ok(await (await box()).files.makeDir('d/e'))
  ok(!(await sandbox.files.makeDir('d/e')))
  equal((await (await box()).files.rename('d/e', 'd/f')).name, 'f')
  equal((await (await box()).files.getInfo('d/f')).permissions, 'drwxr-xr-x')
  equal((await (await box()).files.list('d')).map((entry) => entry.path), ['/home/user/d/f'])
  const events = []
  const watcher = await (await box()).files.watchDir('d', (e) => events.push([e.name, e.type]))
  await (await box.streaming()).files.remove('d/f')
  await waitUntil(() => events.length)
  equal(events, [['f', 'remove']])
  await watcher.stop()
  ok(!(await (await box()).files.exists('d/f')))
})

testTwice('pause, fork and snapshot keep memory', async (box, sandbox) => {
  await start(sandbox, COUNTER)
  equal(await count(sandbox), 1)
  ok(await (await box()).pause())
  ok(!(await sandbox.isRunning()))
  equal(await count(await (await box()).connect({ timeoutMs: HOUR })), 2)
  const forks = await (await box()).fork({ count: 2 })
  const snapshot = await (await box()).createSnapshot()
  equal(await (await box()).listSnapshots().nextItems(), [snapshot])
  ok(await (await box()).kill())
  for (const copy of [...forks, await Sandbox.create(snapshot.snapshotId)]) {
    equal(await count(copy), 3)
    ok(await copy.kill())
  }
  ok(await Sandbox.deleteSnapshot(snapshot.snapshotId))
})

const metadata = { 'run & name': '50% é' }
testTwice('sandbox is listed and measured until its time-out', async (box, sandbox) => {
  equal((await (await box()).getInfo()).metadata, metadata)
  await box()
  const listed = await Sandbox.list({ query: { metadata, state: ['running'] } }).nextItems()
  equal(listed.map((info) => info.sandboxId), [sandbox.sandboxId])
  ok((await (await box()).getMetrics())[0].memUsed > 0)
  await (await box()).setTimeout(1000)
  await box()
  await waitUntil(async () => !(await sandbox.isRunning()))
}, { metadata })

testTwice('server answers at its host name', async (box, sandbox) => {
  const fetchStatus = async (of) => {
    const options = { headers: { host: of.getHost(8080) }, agent: false }
    const request = http.get(`${process.env.E2B_SANDBOX_URL}/page`, options)
    return (await once(request, 'response'))[0].resume().statusCode
  }
  await start(sandbox, 'python3 -m http.server 8080')
  await waitUntil(async () => (await fetchStatus(sandbox)) === 404)
  await sandbox.files.write('page', '')
  equal(await fetchStatus(await box()), 200)
})
