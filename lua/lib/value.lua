-- The layout of a lock's value: owner, fence, level, acquired_at, grantor and meta, separated by 0x1F. The grantor is `node:call`, followed
-- by `?` in a claim or `+` in a repeat. The suffix is everything after the fence. crates/core/src/value.rs is the same codec in Rust.
--
-- Scripts do not include this file: the loader replaces each call with the function's expression, because a server would create every
-- function on every run. So each function is one line that returns one expression, in parentheses if it has an operator.
local Value = {}

-- Returns owner, fence, level, acquired_at, grantor and meta, or nil for a value in another format.
function Value.parse(value) return value:match('^([^\31]*)\31(%d+)\31([0-3])\31(%d+)\31([^\31]*)\31(.*)$') end

-- Returns level, grantor and meta.
function Value.parse_suffix(suffix) return suffix:match('^\31([0-3])\31%d+\31([^\31]*)\31(.*)$') end

function Value.is_lock(value) return value:find('^[^\31]*\31%d+\31[0-3]\31%d+\31[^\31]*\31') end

function Value.is_claim(value) return value:find('^[^\31]*\31%d+\31[0-3]\31%d+\31[^\31]*%?\31') end

-- Returns the second field if it is a number, whatever follows it.
function Value.fence(value) return value:match('^[^\31]*\31(%d+)\31') end

-- Returns the fence if the value is a hold or claim of `owner`.
function Value.fence_of_owner(value, owner) return (value:sub(1, #owner) == owner and value:match('^\31(%d+)\31[0-3]\31%d+\31[^\31]*\31', #owner + 1)) end

-- A pattern costs some 50 instructions for each byte, and more for each capture, so the owner is compared without one.
function Value.is_hold_of(value, owner) return (value:sub(1, #owner) == owner and value:find('^\31%d+\31[0-3]\31%d+\31[^\31?]*\31', #owner + 1)) end

-- Whether `meta` marks a hold that LOCK.ACQUIREALL keeps only until it attempts all of its keys.
function Value.marks_provisional(meta) return (meta == 'lockgate:bridge') end

function Value.marks_claim(grantor) return (grantor:sub(-1) == '?') end

function Value.node(grantor) return grantor:match('^(.*):') end

-- Returns the node if `grantor` marks a claim.
function Value.claimant(grantor) return grantor:match('^(.*):[^:]*%?$') end

function Value.grantor(node, call, is_claim) return (node .. ':' .. call .. (is_claim and '?' or '')) end

function Value.mark_repeat(grantor) return (grantor .. '+') end

function Value.encode(owner, fence, level, acquired_at, grantor, meta) return table.concat({owner, fence, level, acquired_at, grantor, meta}, '\31') end

function Value.join(owner, fence, suffix) return (owner .. '\31' .. fence .. suffix) end

-- Like `join`, for a fence in two parts. Joining those first would create another string.
function Value.join_digits(owner, tens, ones, suffix) return (owner .. '\31' .. tens .. ones .. suffix) end

-- In a shared or counted hold, `*limit,permits` follows the call. Returns those two.
function Value.mode(grantor) return grantor:match('%*(%d+),(%d+)[+?]?$') end

function Value.mode_suffix(grantor) return (grantor:match('(%*%d+,%d+)[+?]?$') or '') end

function Value.with_mode(grantor, limit, permits) return (grantor .. '*' .. limit .. ',' .. permits) end

-- A group's marker has no owner and no fence. Its grantor is the node that has the turn, and its meta has the totals.
function Value.is_marker(value) return value:find('^\0310\0311\31%d+\31[^\31]*:0\31lockgate:group ') end

-- Returns since, turn, limit, count, used, latest, revision, first_end, last_end and turn_end; see crates/core/src/group.rs.
function Value.parse_marker(value) return value:match('^\0310\0311\31(%d+)\31([^\31]*):0\31lockgate:group (%d+) (%d+) (%d+) (%d+) (%d+) (%d+) (%d+) (%d+)$') end

function Value.encode_marker(since, turn, limit, count, used, latest, revision, first_end, last_end, turn_end) return ('\0310\0311\31' .. since .. '\31' .. turn .. ':0\31lockgate:group ' .. limit .. ' ' .. count .. ' ' .. used .. ' ' .. latest .. ' ' .. revision .. ' ' .. first_end .. ' ' .. last_end .. ' ' .. turn_end) end

return Value
