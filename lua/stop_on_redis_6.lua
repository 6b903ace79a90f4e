-- The loader puts this file before every script that writes. On a server older than Redis 7 it returns before the script has any effect,
-- and the node sends the script again in a transaction; see crates/store/src/script/min_replicas.rs.
if not redis.acl_check_cmd then return {ok = 'REDIS6'} end
