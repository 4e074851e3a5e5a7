"""The Redis key layout, and the Lua scripts of the store tasks.

    …:{p}:layout          the version of this layout; 1 if absent
    …:{p}:fence           "token:nonce"; the token has 20 digits
    …:{p}:stamp           the highest stamp of a write; empty unless INFO is denied
    …:{p}:v:CACHE\\0KEY    a 20-digit version, then "=" and the value, or "-" for a tombstone
    …:{p}:k:CACHE         sorted set of keys, all with score 0, so in byte order
    …:{p}:x:CACHE         sorted set of expiring keys, scored by server time in ms
    …:{p}:prune           sorted set of caches, scored by when their indexes need pruning
    …:{p}:state           hash: `version`, the highest one stored; `fence`, the last one raised
                          here; `cursor`, while a search for expiry indexes is running

A stored layout may lack the last two keys, or have a fence that was raised without them. Then
`version` is only a lower bound, and a SCAN must find the expiry indexes that `prune` lacks.

The hash tag {p} puts a partition's keys in one slot. While a slot moves, Redis runs a script only
if all its keys exist on one server, so `RAISE` creates every key that does not belong to a cache.

Every script checks the fence first and does a bounded amount of work. Tokens and versions are
fixed-width text, because Lua's numbers are exact only up to 2^53. All arguments of commands are
text too: Redis 7.2.0 to 7.2.4 turn the number 100000000 into "1e+8" (redis/redis#13113).

A script returns "ok" with the store's identity and the error that a new write would get, "empty"
(data was lost), "fenced", or "newer" (it holds a version that the log has not assigned).

The identity is the server's run id and the fence's nonce. If INFO is denied there is no run id, and
stamps reveal a rollback instead. The last two arguments of each task are the stamp of the last
acknowledged write, and its own if it writes. The last key is the stored stamp.
"""

from __future__ import annotations

from ...protocols.mesi.messages import HEAD_BYTES, HEAD_MARK
from ...protocols.mesi.store import LOADED_BYTES, STEP_KEYS

LAYOUT_VERSION = 1
VERSION_DIGITS = 20

PRUNED_CACHES = 50
"""Caches per pruning step."""

SEARCH_PAUSE_MS = 100
"""Between the steps of a search for expiry indexes, which walks all keys of the server."""

_PROBE = """
local function info(section, field)
    local text = redis.pcall('INFO', section)
    return type(text) == 'string' and string.match(text, '%s' .. field .. ':(%S+)') or ''
end
-- This write changes nothing, but fails on a replica and on a server that is full.
local probe = redis.pcall('SET', KEYS[1], '', redis.call('GET', KEYS[1]) and 'NX' or 'XX')
local refusal = type(probe) == 'table' and probe.err or ''
local demoted = 'READONLY the server is a replica'
if string.find(refusal, 'READONLY') then return redis.error_reply(demoted) end
"""

CHECK = (
    _PROBE
    + """
-- KEYS: fence
if info('replication', 'role') == 'slave' then return redis.error_reply(demoted) end
local policy = info('memory', 'maxmemory') == '0' and '' or info('memory', 'maxmemory_policy')
return {refusal, policy, info('server', 'run_id')}
"""
)

_RUN = (
    _PROBE
    + f"""
local step_keys, search_pause_ms = {STEP_KEYS}, {SEARCH_PAUSE_MS}
local loaded_bytes, pruned_caches = {LOADED_BYTES}, {PRUNED_CACHES}
"""
    + """
local run = info('server', 'run_id')
local stamp_key = table.remove(KEYS)
local stamp = table.remove(ARGV)
local acknowledged = table.remove(ARGV)
local stored = run == '' and (redis.call('GET', stamp_key) or '')
local rolled_back = stored and stored < acknowledged
local function begin_write()
    -- A committed write must be saved even above maxmemory. Redis allows that once a script has
    -- run a write command, and this one changes nothing.
    redis.call('PERSIST', KEYS[1])
    if stored and stored < stamp then redis.call('SET', stamp_key, stamp) end
end
local function text(integer) return string.format('%.0f', integer) end
"""
)

_FENCE = """
local fence = redis.call('GET', KEYS[1])
if not fence then return {'empty'} end
if ARGV[1] ~= '' and string.sub(fence, 1, 20) > ARGV[1] then return {'fenced'} end
if rolled_back then return {'empty'} end
local answer = {'ok', run .. '/' .. string.sub(fence, 22), refusal}
"""

_VERSIONS = """
-- KEYS[2]: state; ARGV[2]: the task's `assigned`
local recorded = redis.call('HGET', KEYS[2], 'version') or ''
local highest, newer = recorded, false
local function note_versions(old, new)
    if old > highest then highest = old end
    if new > highest then highest = new end
    newer = newer or (old > new and old > ARGV[2])
end
local function finish()
    if highest > recorded then redis.call('HSET', KEYS[2], 'version', highest) end
    return newer and {'newer'} or answer
end
"""

_EXPIRY = """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function lowest_score(set)
    local score = redis.call('ZRANGE', set, '0', '0', 'WITHSCORES')[2]
    return score and score ~= 'inf' and tonumber(score)
end
-- Whole seconds, so that a cache is pruned at most once in each.
local function prune_time(expiry) return math.ceil(expiry / 1000) * 1000 end
local function ms_until_prune(schedule)
    local due = lowest_score(schedule)
    return due and math.max(due - now, 0) or -1
end
local function remove(keys, ends, expired)
    if #expired > 0 then
        redis.call('ZREM', keys, unpack(expired))
        redis.call('ZREM', ends, unpack(expired))
    end
end
local function drop_if_all_expired(keys, ends)
    local expired = redis.call('ZCOUNT', ends, '-inf', text(now))
    local all = expired > 0 and expired == redis.call('ZCARD', keys)
    if all then redis.call('UNLINK', keys, ends) end
    return all
end
"""

RAISE = (
    _RUN
    + _EXPIRY
    + """
-- KEYS: fence, state, prune, layout; ARGV: token, assigned, a new nonce, layout version
local layout = redis.call('GET', KEYS[4])
if layout and layout ~= ARGV[4] then
    return redis.error_reply('ERR the cache data has layout version ' .. layout ..
        ', but this node reads version ' .. ARGV[4] .. '; upgrade this node')
end
local fence = redis.call('GET', KEYS[1])
if fence and string.sub(fence, 1, 20) > ARGV[1] then return {'fenced'} end
local nonce = fence and not rolled_back and string.sub(fence, 22) or ARGV[3]
local state = redis.call('HMGET', KEYS[2], 'fence', 'cursor', 'version')
if state[3] and state[3] > ARGV[2] then return {'newer'} end
-- An unfinished search starts over, because its cursor may be from another server.
local search = fence and (state[1] ~= fence or state[2])
begin_write()
if search then redis.call('HSET', KEYS[2], 'cursor', '0') end
redis.call('HSET', KEYS[2], 'fence', ARGV[1] .. ':' .. nonce)
redis.call('SET', KEYS[1], ARGV[1] .. ':' .. nonce)
redis.call('SET', KEYS[4], ARGV[4])
redis.call('SET', stamp_key, '', 'NX')
redis.call('ZADD', KEYS[3], 'inf', '')
local wait = search and 0 or ms_until_prune(KEYS[3])
return {'ok', run .. '/' .. nonce, refusal, fence and 0 or 1, wait}
"""
)

LOAD = (
    _RUN
    + _FENCE
    + """
-- KEYS: fence, values; ARGV: token
local size = 0
for i = 2, #KEYS do
    if size >= loaded_bytes then break end
    local value = redis.call('GET', KEYS[i])
    size = size + (value and #value or 0)
    answer[#answer + 1] = value
    answer[#answer + 1] = redis.call('PTTL', KEYS[i])
end
return answer
"""
)

_HEADS = f"""
local head_mark = string.char({", ".join(map(str, HEAD_MARK))})
local head_end = '{VERSION_DIGITS + HEAD_BYTES}'
"""

SAVE = (
    _RUN
    + _FENCE
    + _VERSIONS
    + _EXPIRY
    + _HEADS
    + """
-- KEYS: fence, state, prune, and for each row value, keys, ends; ARGV: token, assigned, and
-- for each row cache, key, version, "=" or "-", the bytes, and the ms to live (0: for ever; -1: as
-- the stored value, if there is one)
begin_write()
local scheduled, heads = {}, {}
local function schedule(cache, due)
    scheduled[cache] = scheduled[cache] or redis.call('ZSCORE', KEYS[3], cache)
    if not scheduled[cache] or due < tonumber(scheduled[cache]) then
        scheduled[cache] = due
        redis.call('ZADD', KEYS[3], text(due), cache)
    end
end
for i = 1, #KEYS / 3 - 1 do
    local value, keys, ends = unpack(KEYS, 3 * i + 1, 3 * i + 3)
    local cache, key, version, kind, bytes, life = unpack(ARGV, 6 * i - 3, 6 * i + 2)
    local start = redis.call('GETRANGE', value, '0', head_end)
    local old = string.sub(start, 1, 20)
    -- An equal version that was never recorded may belong to another write, in a lost log.
    local replaces = old < version or (old == version and version > highest)
    note_versions(old, version)
    life = tonumber(life)
    if replaces and life < 0 then
        local left = redis.call('PTTL', value)
        replaces, life = left ~= -2, left == -1 and 0 or math.max(left, 1)
    end
    if old < version and string.find(start, head_mark, 22, true) then
        heads[#heads + 1] = {version, string.sub(start, 22)}
    end
    if replaces then
        -- The value comes last, so that a retry completes a row that failed halfway.
        if kind == '-' then
            redis.call('ZREM', keys, key)
        else
            redis.call('ZADD', keys, '0', key)
        end
        if kind == '-' or life == 0 then
            redis.call('ZREM', ends, key)
        else
            redis.call('ZADD', ends, text(now + life), key)
            schedule(cache, prune_time(now + life))
        end
        if life == 0 then
            redis.call('SET', value, version .. kind .. bytes)
        else
            redis.call('SET', value, version .. kind .. bytes, 'PX', text(life))
        end
    end
end
answer[4] = next(scheduled) and ms_until_prune(KEYS[3]) or -1
answer[5] = heads
return finish()
"""
)

TALLY = (
    _RUN
    + _FENCE
    + _EXPIRY
    + """
-- KEYS: fence, keys, ends; ARGV: ""
answer[4] = redis.call('ZCARD', KEYS[2]) - redis.call('ZCOUNT', KEYS[3], '-inf', text(now))
return answer
"""
)

SCAN = (
    _RUN
    + _FENCE
    + _EXPIRY
    + """
-- KEYS: fence, keys, ends; ARGV: token or "", where to begin, the most keys to return
-- Returns the cursor ("" at the end) and the keys. Expired keys are removed on the way, so that a
-- repeated request does not walk them again.
local writable = refusal == '' or string.find(refusal, 'OOM ')
local wanted, expired = tonumber(ARGV[3]), {}
answer[4] = ''
if writable and drop_if_all_expired(KEYS[2], KEYS[3]) then return answer end
local some = redis.call('ZRANGEBYLEX', KEYS[2], ARGV[2], '+', 'LIMIT', '0', text(step_keys + 1))
for i, key in ipairs(some) do
    if i > step_keys or #answer - 4 == wanted then
        answer[4] = some[i - 1]
        break
    end
    local expiry = redis.call('ZSCORE', KEYS[3], key)
    table.insert(expiry and tonumber(expiry) <= now and expired or answer, key)
end
if writable then remove(KEYS[2], KEYS[3], expired) end
return answer
"""
)

WIPE = (
    _RUN
    + _FENCE
    + _VERSIONS
    + """
-- KEYS: fence, state, keys, ends, values; ARGV: token, assigned, the clear's version, the
-- ms that a tombstone lives, the key of each value
begin_write()
local count = 0
for i = 5, #KEYS do
    local old = redis.call('GETRANGE', KEYS[i], '0', '20')
    note_versions(string.sub(old, 1, 20), ARGV[3])
    if string.sub(old, 1, 20) <= ARGV[3] then
        if string.sub(old, 21) == '=' then count = count + 1 end
        redis.call('SET', KEYS[i], ARGV[3] .. '-', 'PX', ARGV[4])
        redis.call('ZREM', KEYS[4], ARGV[i])
        redis.call('ZREM', KEYS[3], ARGV[i])
    end
end
answer[4] = count
return finish()
"""
)

FIND_DUE = (
    _RUN
    + _FENCE
    + _EXPIRY
    + """
-- KEYS: fence, state, prune; ARGV: token, the prefix of the expiry indexes
-- Returns the ms until the next step (-1: none is needed) and the caches to prune now.
local cursor = redis.call('HGET', KEYS[2], 'cursor')
if cursor then
    begin_write()
    local found = redis.call('SCAN', cursor, 'MATCH', ARGV[2] .. '*', 'COUNT', text(step_keys))
    for _, name in ipairs(found[2]) do
        redis.call('ZADD', KEYS[3], '0', string.sub(name, #ARGV[2] + 1))
    end
    cursor = found[1] ~= '0' and found[1]
    if cursor then
        redis.call('HSET', KEYS[2], 'cursor', cursor)
    else
        redis.call('HDEL', KEYS[2], 'cursor')
    end
end
local wait = ms_until_prune(KEYS[3])
answer[4] = cursor and (wait < 0 or wait > search_pause_ms) and search_pause_ms or wait
answer[5] = redis.call(
    'ZRANGEBYSCORE', KEYS[3], '-inf', text(now), 'LIMIT', '0', text(pruned_caches))
return answer
"""
)

PRUNE = (
    _RUN
    + _FENCE
    + _EXPIRY
    + """
-- KEYS: fence, prune, and for each cache keys, ends; ARGV: token, the caches
begin_write()
local left = step_keys
for i = 2, #ARGV do
    if left == 0 then break end
    local keys, ends = KEYS[2 * i - 1], KEYS[2 * i]
    if not drop_if_all_expired(keys, ends) then
        local some = redis.call('ZRANGEBYSCORE', ends, '-inf', text(now), 'LIMIT', '0', text(left))
        remove(keys, ends, some)
        left = left - #some
    end
    local expiry = lowest_score(ends)
    if expiry then
        redis.call('ZADD', KEYS[2], text(prune_time(expiry)), ARGV[i])
    else
        redis.call('ZREM', KEYS[2], ARGV[i])
    end
end
return answer
"""
)
