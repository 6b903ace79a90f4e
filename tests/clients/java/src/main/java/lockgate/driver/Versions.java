package lockgate.driver;

import java.io.IOException;
import java.io.InputStream;
import java.util.List;
import java.util.Properties;
import org.redisson.Redisson;
import org.springframework.integration.redis.util.RedisLockRegistry;

/** The versions of the lock libraries, as their JAR files state them. */
final class Versions {
    private Versions() {
    }

    static List<String> linked() throws IOException {
        return List.of(
                "redisson " + fromManifest(Redisson.class),
                "spring-integration-redis " + fromManifest(RedisLockRegistry.class),
                "shedlock-provider-redis-spring " + fromPom("net.javacrumbs.shedlock/shedlock-provider-redis-spring"));
    }

    private static String fromManifest(Class<?> member) {
        return member.getPackage().getImplementationVersion();
    }

    private static String fromPom(String artifact) throws IOException {
        try (InputStream file = Versions.class.getResourceAsStream("/META-INF/maven/" + artifact + "/pom.properties")) {
            Properties properties = new Properties();
            properties.load(file);
            return properties.getProperty("version");
        }
    }
}
