package lockgate.driver;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.lettuce.core.codec.ByteArrayCodec;
import io.lettuce.core.output.IntegerOutput;
import java.time.Duration;
import java.util.List;
import java.util.stream.Stream;
import org.springframework.data.redis.connection.lettuce.LettuceConnection;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.StringRedisTemplate;
import org.springframework.data.redis.core.script.RedisScript;

/** Spring Data Redis on Lettuce, with a SET NX lock. */
final class SpringSession implements Session {
    private final LettuceConnectionFactory factory;
    private final StringRedisTemplate template;

    SpringSession(String address) {
        factory = new LettuceConnectionFactory(LettuceConnectionFactory.createRedisConfiguration("redis://" + address));
        factory.start();
        template = new StringRedisTemplate(factory);
    }

    @Override
    public void set(String key, String value) {
        template.opsForValue().set(key, value);
    }

    @Override
    public List<String> mget(String first, String second) {
        return template.opsForValue().multiGet(List.of(first, second));
    }

    @Override
    public boolean lock(String key, String token) {
        return template.opsForValue().setIfAbsent(key, token, Duration.ofMillis(LEASE_MS));
    }

    @Override
    public boolean unlock(String key, String token) {
        return template.execute(RedisScript.of(UNLOCK_SCRIPT, Boolean.class), List.of(key), token);
    }

    @Override
    public Long acquire(String key, String owner) {
        String[] words = {key, owner, "TTL", String.valueOf(LEASE_MS)};
        byte[][] args = Stream.of(words).map(word -> word.getBytes(UTF_8)).toArray(byte[][]::new);
        try (LettuceConnection connection = (LettuceConnection) factory.getConnection()) {
            return (Long) connection.execute("LOCK.ACQUIRE", new IntegerOutput<>(ByteArrayCodec.INSTANCE), args);
        }
    }

    @Override
    public Long release(String key, String owner) {
        try (LettuceConnection connection = (LettuceConnection) factory.getConnection()) {
            IntegerOutput<byte[], byte[]> output = new IntegerOutput<>(ByteArrayCodec.INSTANCE);
            return (Long) connection.execute("LOCK.RELEASE", output, key.getBytes(UTF_8), owner.getBytes(UTF_8));
        }
    }
}
