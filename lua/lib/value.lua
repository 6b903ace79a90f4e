-- The layout of a lock's value. crates/core/src/value.rs is the same codec in Rust.
--
-- A value is owner, fence, level, acquired_at, grantor and meta, separated by 0x1F. The grantor is `node:call`. In a shared or counted
-- hold `*limit,permits` follows, and then `?` in a claim or `+` in a repeat. For a new value a node sends the head and the tail, which
-- are the parts before and after the fence.

local PROVISIONAL_META = 'lockgate:bridge'

-- Returns nil for a string in another format. A provisional hold is one that LOCK.ACQUIREALL keeps only until it attempts all its keys.
-- Once its owner has extended it, it is an ordinary hold.
local function parse(value)
  local owner, fence, level, acquired_at, grantor, meta = value:match('^([^\31]*)\31(%d+)\31([0-3])\31(%d+)\31([^\31]*)\31(.*)$')
  return owner and {
    value = value, owner = owner, fence = fence, level = level, acquired_at = acquired_at, grantor = grantor, meta = meta,
    is_claim = grantor:sub(-1) == '?',
    is_provisional = meta == PROVISIONAL_META and grantor:sub(-1) ~= '+',
    is_marker = fence == '0' and value:find('^\0310\0311\31%d+\31[^\31]*:0\31lockgate:group ') ~= nil,
  }
end

local function encode(owner, fence, level, acquired_at, grantor, meta)
  return owner .. '\31' .. fence .. '\31' .. level .. '\31' .. acquired_at .. '\31' .. grantor .. '\31' .. meta
end

local function head(owner)
  return owner .. '\31'
end

-- Returns the second field if it is a number, whatever follows it.
local function fence_of(value)
  return value:match('^[^\31]*\31(%d+)\31')
end

-- Returns the fence if `value` is a hold of `owner`, and not a claim. This is several times cheaper than `parse`. release.lua repeats it,
-- because loading this module would make an uncontended release a fifth more expensive.
local function fence_of_owner(value, owner)
  return value:find(owner, 1, true) == 1 and value:match('^\31(%d+)\31[0-3]\31%d+\31[^\31?]*\31', #owner + 1)
end

-- `limit` and `permits` are nil unless the hold is shared or counted.
local function encode_grantor(node, call, is_claim, limit, permits)
  return node .. ':' .. call .. (limit and '*' .. limit .. ',' .. permits or '') .. (is_claim and '?' or '')
end

local function node_of(grantor)
  return grantor:match('^(.*):')
end

-- Returns limit and permits, or nil for an exclusive hold.
local function mode_of(grantor)
  return grantor:match('%*(%d+),(%d+)[+?]?$')
end

local function mark_repeat(grantor)
  return grantor .. '+'
end

-- Returns the hold `value` as a repeat of the same call, or nil if it is a repeat already.
local function to_repeat(value)
  local before, after = value:match('^([^\31]*\31%d+\31[0-3]\31%d+\31[^\31]*)(\31.*)$')
  return before and before:sub(-1) ~= '+' and mark_repeat(before) .. after or nil
end

-- A group's marker has no owner and no fence. Its grantor is the node that has the turn, and its meta has the totals, which
-- crates/core/src/group.rs describes. Returns nil for any other string.
local function parse_marker(value)
  local since, turn, limit, count, used, latest, revision, first_end, last_end, turn_end =
    value:match('^\0310\0311\31(%d+)\31([^\31]*):0\31lockgate:group (%d+) (%d+) (%d+) (%d+) (%d+) (%d+) (%d+) (%d+)$')
  return since and {
    since = since, turn = turn, limit = limit + 0, count = count + 0, used = used + 0, latest = latest,
    revision = revision, first_end = first_end, last_end = last_end, turn_end = turn_end,
  }
end

local function encode_marker(marker)
  local counts = string.format('%d %d %d', marker.limit, marker.count, marker.used)
  return '\0310\0311\31' .. marker.since .. '\31' .. marker.turn .. ':0\31lockgate:group ' .. counts .. ' ' .. marker.latest .. ' '
    .. marker.revision .. ' ' .. marker.first_end .. ' ' .. marker.last_end .. ' ' .. marker.turn_end
end

return {
  parse = parse, encode = encode, head = head, fence_of = fence_of, fence_of_owner = fence_of_owner, encode_grantor = encode_grantor,
  node_of = node_of, mode_of = mode_of, mark_repeat = mark_repeat, to_repeat = to_repeat, parse_marker = parse_marker,
  encode_marker = encode_marker, PROVISIONAL_META = PROVISIONAL_META,
}
