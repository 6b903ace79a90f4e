-- Decides whether a caller is the holder of a lock.

-- `value` is the string in `key`, and `hold` is what lib/value.lua parses from it. The value of SET NX is its own owner and has no fence.
-- Returns 'own' if `owner` holds the lock or has a claim on it, under `fence` unless that is ''; 'data' for a string without an expiry that
-- LOCK.* has not written and no rule declares a lock; and otherwise 'other'.
local function classify(key, value, hold, owner, fence, is_rule_key)
  if hold and hold.owner == owner then return (fence == '' or fence == hold.fence) and 'own' or 'other' end
  if not hold and not is_rule_key and redis.call('PTTL', key) == -1 then return 'data' end
  return (value == owner and fence == '') and 'own' or 'other'
end

-- Returns `reply`, which tells a caller that it is not the holder, or else READONLY. A master that was demoted under an open link may lack
-- a hold that is yet to be restored, and only a write shows that. This write changes nothing.
local function deny(key, key_exists, reply)
  local probe = redis.pcall('SET', key, '', key_exists and 'NX' or 'XX')
  if probe and probe.err and probe.err:find('READONLY', 1, true) then return probe end
  return reply
end

return {classify = classify, deny = deny}
