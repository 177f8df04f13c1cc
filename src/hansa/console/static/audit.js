"use strict"
// Verifies each record's Merkle inclusion proof against the signed tree head (RFC 9162), using the log's tiles (C2SP tlog-tiles).
// The server verifies the head's signature and serves this script, so this detects tampering on disk, but not a malicious server.

const WIDTH = 256, table = document.getElementById("records"), live = document.getElementById("live")
const { origin, root } = table.dataset, size = Number(table.dataset.size)
const text = bytes => new TextDecoder().decode(bytes)
const hex = bytes => Array.from(bytes, byte => byte.toString(16).padStart(2, "0")).join("")

async function sha256(...parts) {
  const all = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0))
  parts.reduce((at, part) => { all.set(part, at); return at + part.length }, 0)
  return new Uint8Array(await crypto.subtle.digest("SHA-256", all))
}
const leaf = entry => sha256([0], entry)
const node = async (left, right) => sha256([1], await left, await right)

const files = new Map()
function file(level, index, count) {  // a level's last tile may be partial
  const digits = String(index), groups = digits.padStart(3 * Math.ceil(digits.length / 3), "0").match(/.../g)
  const width = Math.min(WIDTH, count - index * WIDTH)
  const path = groups.map((group, i) => i < groups.length - 1 ? `x${group}` : group).join("/") + (width < WIDTH ? `.p/${width}` : "")
  const at = `/audit/tile/${level}/${path}`
  if (!files.has(at)) files.set(at, fetch(at).then(async answer => {
    if (!answer.ok) throw new Error(`the server has no ${at}`)
    return new Uint8Array(await answer.arrayBuffer())
  }))
  return files.get(at)
}

async function entry(index) {
  const bytes = await file("entries", Math.floor(index / WIDTH), size)
  let at = 0
  for (let skipped = index % WIDTH; skipped > 0; skipped--) at += 2 + bytes[at] * 256 + bytes[at + 1]
  return bytes.subarray(at + 2, at + 2 + bytes[at] * 256 + bytes[at + 1])
}

// The size of the left subtree: the largest power of two smaller than count.
const half = count => 2 ** Math.ceil(Math.log2(count) - 1)

async function range(start, end) {  // the Merkle tree hash of entries [start, end)
  const level = Math.log2(end - start), middle = start + half(end - start)
  if (!Number.isInteger(level)) return node(range(start, middle), range(middle, end))
  const floor = Math.floor(level / 8), first = start / 2 ** (8 * floor)
  const tile = await file(floor, Math.floor(first / WIDTH), Math.floor(size / 2 ** (8 * floor)))
  let row = Array.from({ length: 2 ** (level % 8) }, (_, i) => tile.subarray((first % WIDTH + i) * 32, (first % WIDTH + i + 1) * 32))
  while (row.length > 1) row = await Promise.all(row.filter((_, i) => i % 2 === 0).map((left, i) => node(left, row[2 * i + 1])))
  return row[0]
}

async function inclusionRoot(hash, index, start, end) {  // the root implied by this leaf hash at index
  if (end - start === 1) return hash
  const middle = start + half(end - start)
  return index < middle ? node(inclusionRoot(hash, index, start, middle), range(middle, end)) : node(range(start, middle), inclusionRoot(hash, index, middle, end))
}

async function consistencyRoots(old, start, end) {  // the old and the new root, from the same subtree hashes
  if (old === end) return [await range(start, end), await range(start, end)]
  const middle = start + half(end - start)
  if (old > middle) {
    const left = await range(start, middle), [before, right] = await consistencyRoots(old, middle, end)
    return [await node(left, before), await node(left, right)]
  }
  const [before, left] = await consistencyRoots(old, start, middle)
  return [before, await node(left, range(middle, end))]
}

async function verifyRecord(row) {
  const index = Number(row.dataset.record) - 1, line = await entry(index)
  const signed = hex(await inclusionRoot(await leaf(line), index, 0, size)) === root
  // The row's sentence was made from the stored line that it shows, which must be the proven one.
  if (signed) return row.querySelector("code").textContent === text(line) ? "verified" : "altered"
  // Each record holds its predecessor's hash, which identifies the record that was altered.
  const next = index + 1 < size ? text(await entry(index + 1)).match(/"previous":"([0-9a-f]{64})"/)?.[1] : ""
  return next && next !== hex(await sha256(line)) ? "altered" : "unverified"
}

async function checkConsistency() {  // against the head that this browser saw last
  const key = `audit ${origin}`, before = JSON.parse(localStorage.getItem(key) ?? "null")
  if (before && (before.size > size || (await consistencyRoots(before.size, 0, size)).map(hex).join() !== [before.root, root].join()))
    return ["bad", `This log is inconsistent with the one that this browser saw on ${before.day}, with ${before.size} records: records were changed or removed.`]
  localStorage.setItem(key, JSON.stringify({ size, root, day: new Date().toLocaleDateString() }))
  return ["good", before ? `The log is consistent with the one that this browser saw on ${before.day}.` : ""]
}

async function check() {
  if (!globalThis.crypto?.subtle) return ["open", "This browser can verify proofs only over HTTPS or on localhost."]
  const results = await Promise.all(Array.from(table.tBodies[0].rows, async row => {
    const result = await verifyRecord(row).catch(() => "unverified")
    row.cells[4].textContent = result
    row.cells[4].className = result === "verified" ? result : "wrong"
    return result
  }))
  const count = kind => results.filter(result => result === kind).length
  if (count("verified") < results.length)
    return ["bad", `The log does not match its signed head. Of the records below, altered: ${count("altered")}; unverified: ${count("unverified")}.`]
  const [tone, consistency] = await checkConsistency()
  if (!results.length) return [tone === "bad" ? tone : "", `No records to verify. ${consistency}`]
  return [tone, `This browser has verified the inclusion proofs of all records below. ${consistency}`]
}

check().catch(error => ["bad", `The log could not be checked: ${error.message}.`]).then(([tone, message]) => {
  live.className = `notice ${tone}`
  live.textContent = message
})
