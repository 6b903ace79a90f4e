package lockgate.driver;

import java.util.List;

/** One client with its default settings. The docs quote the lines that connect and that send LOCK.ACQUIRE. */
interface Session {
    /** Longer than any test, so that a slow machine ends no lock. */
    long LEASE_MS = 1_200_000;
    String UNLOCK_SCRIPT = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

    /** The mode is single, sentinel or cluster, and for Lettuce may end in "-replica". Each address is host:port. */
    static Session connect(String client, String mode, String master, List<String> addresses) {
        return switch (client) {
            case "Redisson" -> new RedissonSession(mode, master, addresses);
            case "Jedis" -> new JedisSession(mode, master, addresses);
            case "Lettuce" -> new LettuceSession(mode, master, addresses);
            case "Spring" -> new SpringSession(addresses.get(0));
            default -> throw new IllegalArgumentException("unknown client " + client);
        };
    }

    void set(String key, String value);

    List<String> mget(String first, String second);

    /** Tries the client's own lock, or SET NX if it has none. */
    boolean lock(String key, String token) throws InterruptedException;

    /** Returns whether the lock was still held. */
    boolean unlock(String key, String token);

    /** Sends LOCK.ACQUIRE, and returns the fence or null. */
    Long acquire(String key, String owner);

    /** Sends LOCK.RELEASE. */
    Long release(String key, String owner);

    /** Does one round of the client's program, and returns whether it has finished. */
    default boolean work(String prefix, String round) {
        throw new UnsupportedOperationException("this client has no program");
    }
}
