package lockgate.driver;

import static java.nio.charset.StandardCharsets.US_ASCII;

import io.lettuce.core.ReadFrom;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.ScriptOutputType;
import io.lettuce.core.SetArgs;
import io.lettuce.core.cluster.RedisClusterClient;
import io.lettuce.core.cluster.api.StatefulRedisClusterConnection;
import io.lettuce.core.cluster.api.sync.RedisClusterCommands;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.masterreplica.MasterReplica;
import io.lettuce.core.masterreplica.StatefulRedisMasterReplicaConnection;
import io.lettuce.core.output.IntegerOutput;
import io.lettuce.core.protocol.CommandArgs;
import io.lettuce.core.resource.ClientResources;
import java.util.List;

/** Lettuce, with a SET NX lock. */
final class LettuceSession implements Session {
    private final RedisClusterCommands<String, String> commands;

    LettuceSession(String mode, String master, List<String> addresses) {
        ClientResources resources = Client.lettuceResources();
        List<RedisURI> uris = addresses.stream().map(address -> RedisURI.create("redis://" + address)).toList();
        String sentinels = "redis-sentinel://" + String.join(",", addresses) + "#" + master;
        RedisURI uri = mode.startsWith("sentinel") ? RedisURI.create(sentinels) : uris.get(0);
        switch (mode) {
            case "cluster" -> commands = RedisClusterClient.create(resources, uris).connect().sync();
            case "cluster-replica" -> {
                StatefulRedisClusterConnection<String, String> connection = RedisClusterClient.create(resources, uris).connect();
                connection.setReadFrom(ReadFrom.REPLICA);
                commands = connection.sync();
            }
            case "single-replica", "sentinel-replica" -> {
                StatefulRedisMasterReplicaConnection<String, String> connection =
                        MasterReplica.connect(RedisClient.create(resources), StringCodec.UTF8, uri);
                connection.setReadFrom(ReadFrom.REPLICA);
                commands = connection.sync();
            }
            default -> commands = RedisClient.create(resources, uri).connect().sync();
        }
    }

    @Override
    public void set(String key, String value) {
        commands.set(key, value);
    }

    @Override
    public List<String> mget(String first, String second) {
        return commands.mget(first, second).stream().map(entry -> entry.getValueOrElse(null)).toList();
    }

    @Override
    public boolean lock(String key, String token) {
        return commands.set(key, token, SetArgs.Builder.nx().px(LEASE_MS)) != null;
    }

    @Override
    public boolean unlock(String key, String token) {
        return commands.eval(UNLOCK_SCRIPT, ScriptOutputType.BOOLEAN, new String[] {key}, token);
    }

    @Override
    public Long acquire(String key, String owner) {
        CommandArgs<String, String> args = new CommandArgs<>(StringCodec.UTF8).addKey(key).add(owner).add("TTL").add(LEASE_MS);
        return commands.dispatch(() -> "LOCK.ACQUIRE".getBytes(US_ASCII), new IntegerOutput<>(StringCodec.UTF8), args);
    }

    @Override
    public Long release(String key, String owner) {
        CommandArgs<String, String> args = new CommandArgs<>(StringCodec.UTF8).addKey(key).add(owner);
        return commands.dispatch(() -> "LOCK.RELEASE".getBytes(US_ASCII), new IntegerOutput<>(StringCodec.UTF8), args);
    }
}
