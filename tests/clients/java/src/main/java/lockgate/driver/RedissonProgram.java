package lockgate.driver;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.redisson.api.BatchOptions;
import org.redisson.api.RBatch;
import org.redisson.api.RLock;
import org.redisson.api.RMapAsync;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.StringCodec;

/** A program on Redisson. tests/upstream/client_libraries/driver.rs describes a round. */
final class RedissonProgram {
    private static final long WAIT_S = 3;
    private static final long LEASE_S = 30;
    /** The thread that stands for a second user of the lock. No real one has this ID. */
    private static final long RIVAL = -7;

    private RedissonProgram() {}

    /** Uses maps under a lock that has a watchdog, and hands the lock over to a rival who waits for the message of its release. */
    static boolean work(RedissonClient redisson, String prefix, String round) {
        RLock lock = redisson.getLock(prefix + ":mutex:{b}:" + round);
        if (!lock.tryLock()) {
            return false;
        }
        CompletableFuture<Boolean> rival = lock.tryLockAsync(WAIT_S, LEASE_S, TimeUnit.SECONDS, RIVAL).toCompletableFuture();
        try {
            for (String tag : List.of("a", "b", "c")) {
                useData(redisson, prefix + ":data:{" + tag + "}", round);
            }
        } finally {
            lock.unlock();
        }
        if (!rival.join()) {
            return false;
        }
        lock.unlockAsync(RIVAL).toCompletableFuture().join();
        return true;
    }

    /** A map's put is a script. It is called alone, and in a transaction. */
    private static void useData(RedissonClient redisson, String key, String value) {
        redisson.getMap(key, StringCodec.INSTANCE).put("alone", value);
        RBatch batch = redisson.createBatch(BatchOptions.defaults().executionMode(BatchOptions.ExecutionMode.IN_MEMORY_ATOMIC));
        RMapAsync<String, String> map = batch.getMap(key, StringCodec.INSTANCE);
        map.putAsync("batch", value);
        map.getAsync("batch");
        Object read = batch.execute().getResponses().getLast();
        if (!value.equals(read)) {
            throw new IllegalStateException("wrong reply: " + read + " instead of " + value);
        }
    }
}
