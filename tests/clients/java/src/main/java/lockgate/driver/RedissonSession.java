package lockgate.driver;

import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.StringCodec;
import org.redisson.client.protocol.RedisCommand;
import org.redisson.command.CommandAsyncExecutor;
import org.redisson.config.Config;

/** Redisson, with its RLock, which makes its own token. */
final class RedissonSession implements Session {
    private final RedissonClient redisson;

    RedissonSession(String mode, String master, List<String> addresses) {
        String[] urls = addresses.stream().map(address -> "redis://" + address).toArray(String[]::new);
        Config config = Client.redissonConfig();
        switch (mode) {
            case "sentinel" -> config.useSentinelServers().setMasterName(master).addSentinelAddress(urls);
            case "replicated" -> config.useReplicatedServers().addNodeAddress(urls);
            case "cluster" -> config.useClusterServers().addNodeAddress(urls);
            default -> config.useSingleServer().setAddress(urls[0]);
        }
        redisson = Redisson.create(config);
    }

    @Override
    public void set(String key, String value) {
        redisson.getBucket(key, StringCodec.INSTANCE).set(value);
    }

    @Override
    public List<String> mget(String first, String second) {
        Map<String, String> values = redisson.getBuckets(StringCodec.INSTANCE).get(first, second);
        return Arrays.asList(values.get(first), values.get(second));
    }

    @Override
    public boolean lock(String key, String token) throws InterruptedException {
        return redisson.getLock(key).tryLock(0, LEASE_MS, TimeUnit.MILLISECONDS);
    }

    @Override
    public boolean unlock(String key, String token) {
        try {
            redisson.getLock(key).unlock();
            return true;
        } catch (IllegalMonitorStateException notHeld) {
            return false;
        }
    }

    @Override
    public Long acquire(String key, String owner) {
        CommandAsyncExecutor executor = ((Redisson) redisson).getCommandExecutor();
        RedisCommand<Long> acquire = new RedisCommand<>("LOCK.ACQUIRE");
        return executor.get(executor.writeAsync(key, StringCodec.INSTANCE, acquire, key, owner, "TTL", LEASE_MS));
    }

    @Override
    public Long release(String key, String owner) {
        CommandAsyncExecutor executor = ((Redisson) redisson).getCommandExecutor();
        return executor.get(executor.writeAsync(key, StringCodec.INSTANCE, new RedisCommand<Long>("LOCK.RELEASE"), key, owner));
    }

    @Override
    public boolean work(String prefix, String round) {
        return RedissonProgram.work(redisson, prefix, round);
    }
}
