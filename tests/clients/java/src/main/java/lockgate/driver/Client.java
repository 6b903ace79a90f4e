package lockgate.driver;

import io.lettuce.core.resource.ClientResources;
import io.netty.channel.EventLoopGroup;
import io.netty.channel.MultiThreadIoEventLoopGroup;
import io.netty.channel.nio.NioIoHandler;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.function.Consumer;
import java.util.function.Supplier;
import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;
import org.springframework.data.redis.connection.RedisConnection;
import org.springframework.data.redis.connection.RedisConnectionFactory;
import org.springframework.data.redis.connection.RedisStandaloneConfiguration;
import org.springframework.data.redis.connection.lettuce.LettuceClientConfiguration;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;

/** What one application would have: the connections to one server, and the library objects on top of them. */
final class Client {
    private static final String HOST = "127.0.0.1"; // NOPMD: the tests start their servers there.

    private final Id id;
    private final Map<String, Object> objects = new HashMap<>();
    private final Deque<Runnable> closers = new ArrayDeque<>();

    /** An empty name stands for a client that is not shared. */
    record Id(int port, String name) {
        boolean isShared() {
            return !name.isEmpty();
        }
    }

    // All clients use the same threads, so that a test can open many. As nested classes, these are created on first use.
    private static final class RedissonThreads {
        static final EventLoopGroup EVENT_LOOPS = new MultiThreadIoEventLoopGroup(NioIoHandler.newFactory());
        static final ExecutorService EXECUTOR = Executors.newCachedThreadPool();
    }

    private static final class LettuceThreads {
        static final ClientResources RESOURCES = ClientResources.create();
    }

    Client(Id id) {
        this.id = id;
    }

    static Config redissonConfig() {
        return new Config().setEventLoopGroup(RedissonThreads.EVENT_LOOPS).setExecutor(RedissonThreads.EXECUTOR);
    }

    static ClientResources lettuceResources() {
        return LettuceThreads.RESOURCES;
    }

    /** Returns this client's object for the key, and creates it on first use. Objects are closed in the reverse order of their creation. */
    synchronized <T> T shared(String key, Class<T> type, Supplier<T> create, Consumer<T> close) {
        if (!objects.containsKey(key)) {
            T object = create.get();
            objects.put(key, object);
            closers.push(() -> close.accept(object));
        }
        return type.cast(objects.get(key));
    }

    RedissonClient redisson() {
        return shared("redisson", RedissonClient.class, this::connectRedisson, RedissonClient::shutdown);
    }

    RedisConnectionFactory springOnLettuce() {
        LettuceConnectionFactory factory =
                shared("spring-lettuce", LettuceConnectionFactory.class, this::startLettuce, LettuceConnectionFactory::destroy);
        // The factory connects on first use, which would otherwise delay the first attempt on a lock.
        try (RedisConnection connection = factory.getConnection()) {
            connection.ping();
        }
        return factory;
    }

    synchronized void close() {
        closers.forEach(Runnable::run);
    }

    private RedissonClient connectRedisson() {
        Config config = redissonConfig();
        config.useSingleServer().setAddress("redis://" + HOST + ":" + id.port());
        if (!id.isShared()) {
            // The default opens 24 connections at once. One thread and its watchdog need two.
            config.useSingleServer().setConnectionMinimumIdleSize(2);
        }
        return Redisson.create(config);
    }

    private LettuceConnectionFactory startLettuce() {
        LettuceClientConfiguration settings = LettuceClientConfiguration.builder().clientResources(LettuceThreads.RESOURCES).build();
        LettuceConnectionFactory factory = new LettuceConnectionFactory(new RedisStandaloneConfiguration(HOST, id.port()), settings);
        factory.start();
        return factory;
    }
}
