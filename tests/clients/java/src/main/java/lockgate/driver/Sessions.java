package lockgate.driver;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.function.BiConsumer;

/** Runs the requests of the client tests. tests/upstream/client_libraries/driver.rs describes the line protocol. */
final class Sessions {
    // Each session keeps its thread, because Redisson binds a lock to the thread that took it.
    private final Map<String, ExecutorService> threads = new HashMap<>();
    private final Map<String, Session> connected = new ConcurrentHashMap<>();
    private final BiConsumer<String, String> replies;

    Sessions(BiConsumer<String, String> replies) {
        this.replies = replies;
    }

    void dispatch(String line) {
        List<String> words = List.of(line.split(" "));
        String id = words.get(0);
        threads.computeIfAbsent(id, unused -> Executors.newSingleThreadExecutor())
                .execute(() -> replies.accept(id, Contender.answer(() -> run(id, words.get(1), words.subList(2, words.size())))));
    }

    private String run(String id, String verb, List<String> args) throws InterruptedException {
        Session session = connected.get(id);
        return switch (verb) {
            case "connect" -> {
                connected.put(id, Session.connect(args.get(0), args.get(1), args.get(2), args.subList(3, args.size())));
                yield "OK";
            }
            case "set" -> {
                session.set(args.get(0), args.get(1));
                yield "OK";
            }
            case "mget" -> String.join(" ", session.mget(args.get(0), args.get(1)));
            case "lock" -> String.valueOf(session.lock(args.get(0), args.get(1)));
            case "unlock" -> String.valueOf(session.unlock(args.get(0), args.get(1)));
            case "acquire" -> String.valueOf(session.acquire(args.get(0), args.get(1)));
            case "release" -> String.valueOf(session.release(args.get(0), args.get(1)));
            case "work" -> String.valueOf(session.work(args.get(0), args.get(1)));
            default -> "error unknown request " + verb;
        };
    }
}
