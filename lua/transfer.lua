-- Gives a lock from its holder to another owner under a new fence, past all waiters. Level, mode and meta stay.
-- KEYS: lock, fence counter
-- ARGV: fence floor, from, fence ('' for any), 1 if a rule declares the key a lock, to, Unix ms, node, call, lease in ms ('' for what is
--   left of the present one), how far fences run ahead of the upstream's clock in µs, clock estimate (lib/clock.lua)
-- The group arguments of lib/group_hold.lua may follow.
-- Returns: {'moved', value, pttl, since when `from` held it (Unix ms; 0 if the value does not say)}; 0 if `from` does not hold it under
--   that fence; {'no lock'} for data; {'group'} if the group arguments are needed
local Holder = require('lib.holder')
local Value = require('lib.value')

local floor, from, fence, rule_key, to, now_ms, node, call, lease_ms, ahead_us, clock_estimate = unpack(ARGV, 1, 11)
local has_group_args = #KEYS > 2
local target = has_group_args and require('lib.group_hold').open(KEYS, ARGV) or require('lib.key_hold').open(KEYS[1])
if target.err then return target end

local value = target:read()
if type(value) == 'table' then return value end
if not value then return Holder.deny(target.key, target.stored, 0) end
local hold = Value.parse(value)
if hold and hold.is_marker and not has_group_args then return {'group'} end
local holder = Holder.classify(target.key, value, hold, from, fence, rule_key == '1')
if holder == 'data' then return {'no lock'} end
-- A claim is not a hold yet, so nobody can give it away.
if holder == 'other' or (hold and hold.is_claim) then return Holder.deny(target.key, true, 0) end

-- The value of SET NX has none of these fields.
hold = hold or {level = '1', grantor = '', meta = ''}
local left_ms = target:left_ms()
local fences = {counter = KEYS[2], floor = floor, ahead_us = ahead_us, clock_estimate = clock_estimate}
local new_fence = require('lib.fence').issue(fences, hold.fence)
if new_fence.err then return new_fence end
local limit, permits = Value.mode_of(hold.grantor)
local grantor = Value.encode_grantor(node, call, false, has_group_args and limit, permits)
local meta = hold.meta == Value.PROVISIONAL_META and '' or hold.meta
local moved = Value.encode(to, new_fence.text, hold.level, to == from and hold.acquired_at or now_ms, grantor, meta)
local written = lease_ms == '' and target:write(moved, 'KEEPTTL') or target:write(moved, 'PX', lease_ms)
if written.err then return written end
return {'moved', moved, tonumber(lease_ms) or left_ms, tonumber(hold.acquired_at or 0)}
