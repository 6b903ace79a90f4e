package lockgate.driver;

import java.time.Duration;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.StringCodec;

/** Any of Redisson's locks. Without a lease, the watchdog renews it. */
final class RedissonAdapter implements Adapter {
    private final RedissonClient redisson;
    private final RLock lock;
    private final Duration lease;

    RedissonAdapter(Client client, Function<RedissonClient, RLock> getLock, Duration lease) {
        this.redisson = client.redisson();
        this.lock = getLock.apply(redisson);
        this.lease = lease;
    }

    @Override
    public boolean tryLock() throws InterruptedException {
        return lease.isZero() ? lock.tryLock() : lock.tryLock(0, lease.toMillis(), TimeUnit.MILLISECONDS);
    }

    @Override
    public void lockInterruptibly() throws InterruptedException {
        if (lease.isZero()) {
            lock.lockInterruptibly();
        } else {
            lock.lockInterruptibly(lease.toMillis(), TimeUnit.MILLISECONDS);
        }
    }

    /** Only asks, because renewing is up to the watchdog. */
    @Override
    public Duration renew() {
        long remainingMs = lock.remainTimeToLive();
        if (remainingMs < 0 || !lock.isHeldByCurrentThread()) {
            throw new IllegalMonitorStateException("the lock is not held");
        }
        return Duration.ofMillis(remainingMs);
    }

    @Override
    public void unlock() {
        lock.unlock();
    }

    @Override
    public void get(String key) {
        redisson.getBucket(key, StringCodec.INSTANCE).get();
    }
}
