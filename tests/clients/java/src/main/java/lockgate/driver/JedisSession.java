package lockgate.driver;

import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;
import redis.clients.jedis.CommandArguments;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.RedisClient;
import redis.clients.jedis.RedisClusterClient;
import redis.clients.jedis.RedisSentinelClient;
import redis.clients.jedis.UnifiedJedis;
import redis.clients.jedis.params.SetParams;
import redis.clients.jedis.util.SafeEncoder;

/** Jedis, with a SET NX lock. */
final class JedisSession implements Session {
    private final UnifiedJedis jedis;

    JedisSession(String mode, String master, List<String> addresses) {
        HostAndPort node = HostAndPort.from(addresses.get(0));
        Set<HostAndPort> nodes = addresses.stream().map(HostAndPort::from).collect(Collectors.toSet());
        switch (mode) {
            case "sentinel" -> jedis = RedisSentinelClient.builder().masterName(master).sentinels(nodes).build();
            case "cluster" -> jedis = RedisClusterClient.create(nodes);
            default -> jedis = RedisClient.create(node);
        }
    }

    @Override
    public void set(String key, String value) {
        jedis.set(key, value);
    }

    @Override
    public List<String> mget(String first, String second) {
        return jedis.mget(first, second);
    }

    @Override
    public boolean lock(String key, String token) {
        return jedis.set(key, token, SetParams.setParams().nx().px(LEASE_MS)) != null;
    }

    @Override
    public boolean unlock(String key, String token) {
        return (Long) jedis.eval(UNLOCK_SCRIPT, 1, key, token) == 1;
    }

    @Override
    public Long acquire(String key, String owner) {
        CommandArguments acquire = new CommandArguments(() -> SafeEncoder.encode("LOCK.ACQUIRE"));
        return (Long) jedis.executeCommand(acquire.key(key).add(owner).add("TTL").add(LEASE_MS));
    }

    @Override
    public Long release(String key, String owner) {
        return (Long) jedis.executeCommand(new CommandArguments(() -> SafeEncoder.encode("LOCK.RELEASE")).key(key).add(owner));
    }
}
