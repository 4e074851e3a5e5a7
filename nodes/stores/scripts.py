"""The Redis key layout, and one Lua script for each store task.

    …:{p}:layout          the version of this layout; 1 if absent
    …:{p}:fence           "token:nonce"; the token has 20 digits
    …:{p}:stamp           the highest stamp of a write; only if INFO is denied
    …:{p}:v:CACHE\\0KEY    a 20-digit version, then "=" and the value, or "-" for a tombstone
    …:{p}:k:CACHE         sorted set of keys, all with score 0, so in byte order
    …:{p}:x:CACHE         sorted set of expiring keys, scored by server time in ms

The hash tag {p} puts a partition's keys in one slot. Every script checks the fence first. Numbers
are fixed-width text, because Lua's are exact only up to 2^53. A script returns "ok" with the
store's identity and the error that a new write would get, "empty" (data was lost) or "fenced".

The identity is the server's run id and the fence's nonce. If INFO is denied there is no run id, and
stamps reveal a rollback instead. The last two arguments of each task are the stamp of the last
acknowledged write, and its own if it writes. The last key is the stored stamp.
"""

from __future__ import annotations

from ...protocols.mesi.store import LOADED_BYTES

LAYOUT_VERSION = 1
VERSION_DIGITS = 20

PRUNED = 100
"""Expired keys that one pruning step removes from the indexes."""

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
return {refusal, info('memory', 'maxmemory') == '0' and '' or info('memory', 'maxmemory_policy')}
"""
)

_RUN = (
    _PROBE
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
"""
)

_ENTER = (
    _RUN
    + """
local fence = redis.call('GET', KEYS[1])
if not fence then return {'empty'} end
if ARGV[1] ~= '' and string.sub(fence, 1, 20) > ARGV[1] then return {'fenced'} end
if rolled_back then return {'empty'} end
local answer = {'ok', run .. '/' .. string.sub(fence, 22), refusal}
"""
)

_NOW = """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function prune(keys, ends)
    local over = redis.call('ZRANGEBYSCORE', ends, '-inf', now, 'LIMIT', 0, PRUNED)
    if #over > 0 then
        redis.call('ZREM', keys, unpack(over))
        redis.call('ZREM', ends, unpack(over))
    end
end
""".replace("PRUNED", str(PRUNED))

RAISE = (
    _RUN
    + """
-- KEYS: fence, layout; ARGV: token, a new word, layout version
local layout = redis.call('GET', KEYS[2])
if layout and layout ~= ARGV[3] then
    return redis.error_reply('ERR the cache data has layout version ' .. layout ..
        ', but this node reads version ' .. ARGV[3] .. '; upgrade this node')
end
local fence = redis.call('GET', KEYS[1])
if fence and string.sub(fence, 1, 20) > ARGV[1] then return {'fenced'} end
local word = fence and not rolled_back and string.sub(fence, 22) or ARGV[2]
begin_write()
redis.call('SET', KEYS[1], ARGV[1] .. ':' .. word)
redis.call('SET', KEYS[2], ARGV[3])
return {'ok', run .. '/' .. word, refusal, fence and 0 or 1}
"""
)

LOAD = (
    _ENTER
    + """
-- KEYS: fence, values; ARGV: token
local size = 0
for i = 2, #KEYS do
    if size >= LOADED_BYTES then break end
    local value = redis.call('GET', KEYS[i])
    size = size + (value and #value or 0)
    answer[#answer + 1] = value
    answer[#answer + 1] = redis.call('PTTL', KEYS[i])
end
return answer
""".replace("LOADED_BYTES", str(LOADED_BYTES))
)

SAVE = (
    _ENTER
    + _NOW
    + """
-- KEYS: fence, and for each row value, keys, ends; ARGV: token, and for each row key, version,
-- "=" or "-", the bytes, milliseconds to live (0: for ever; -1: as what stands there, if it does)
begin_write()
for i = 0, (#KEYS - 1) / 3 - 1 do
    local value, keys, ends = KEYS[2 + 3 * i], KEYS[3 + 3 * i], KEYS[4 + 3 * i]
    local key, version, kind = ARGV[2 + 5 * i], ARGV[3 + 5 * i], ARGV[4 + 5 * i]
    local bytes, life = ARGV[5 + 5 * i], tonumber(ARGV[6 + 5 * i])
    local stands = redis.call('GETRANGE', value, 0, 19) < version
    if stands and life < 0 then
        local left = redis.call('PTTL', value)
        stands, life = left ~= -2, left == -1 and 0 or math.max(left, 1)
    end
    if stands then
        if life == 0 then
            redis.call('SET', value, version .. kind .. bytes)
        else
            redis.call('SET', value, version .. kind .. bytes, 'PX', life)
        end
        if kind == '-' then redis.call('ZREM', keys, key) else redis.call('ZADD', keys, 0, key) end
        if kind == '-' or life == 0 then
            redis.call('ZREM', ends, key)
        else
            redis.call('ZADD', ends, now + life, key)
        end
        prune(keys, ends)
    end
end
return answer
"""
)

TALLY = (
    _ENTER
    + _NOW
    + """
-- KEYS: fence, keys, ends; ARGV: ""
prune(KEYS[2], KEYS[3])
local over = redis.call('ZCOUNT', KEYS[3], '-inf', now)
answer[4] = redis.call('ZCARD', KEYS[2]) - over
return answer
"""
)

SCAN = (
    _ENTER
    + _NOW
    + """
-- KEYS: fence, keys, ends; ARGV: token or "", where to begin, how many; answers with one more
local wanted, from, found = tonumber(ARGV[3]) + 1, ARGV[2], 0
while found < wanted do
    local some = redis.call('ZRANGEBYLEX', KEYS[2], from, '+', 'LIMIT', 0, wanted)
    for _, key in ipairs(some) do
        local till = redis.call('ZSCORE', KEYS[3], key)
        if found < wanted and not (till and tonumber(till) <= now) then
            found = found + 1
            answer[3 + found] = key
        end
    end
    if #some < wanted then break end
    from = '(' .. some[#some]
end
return answer
"""
)

WIPE = (
    _ENTER
    + """
-- KEYS: fence, keys, ends, values; ARGV: token, version, milliseconds, the key of each value
begin_write()
local count = 0
for i = 4, #KEYS do
    local old, key = redis.call('GETRANGE', KEYS[i], 0, 20), ARGV[i]
    if string.sub(old, 1, 20) <= ARGV[2] then
        if string.sub(old, 21) == '=' then count = count + 1 end
        redis.call('SET', KEYS[i], ARGV[2] .. '-', 'PX', ARGV[3])
        redis.call('ZREM', KEYS[2], key)
        redis.call('ZREM', KEYS[3], key)
    end
end
answer[4] = count
return answer
"""
)
