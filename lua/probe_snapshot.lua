-- Like probe.lua, which it wraps. It is a script of its own, because the server hashes the whole text of every probe.
-- Returns: the reply of probe.lua, and the key's snapshot (lib/snapshot.lua) if it has one
local probe = require('script')
local is_collection = probe[1] == 'hash' or probe[1] == 'zset'
return {probe, is_collection and require('lib.snapshot').read(KEYS[1]) or nil}
