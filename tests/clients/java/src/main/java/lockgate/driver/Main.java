package lockgate.driver;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;

/** The Java driver of the lock library tests. python/lock_libraries/driver.py describes the line protocol. With --sessions, see Sessions. */
public final class Main {
    private final PrintStream output;
    private final Clients clients = new Clients();
    private final Map<String, Contender> contenders = new HashMap<>();

    private Main(PrintStream output) {
        this.output = output;
    }

    public static void main(String[] args) throws IOException {
        Main driver = new Main(System.out);
        // Whatever a library prints must not be taken for a reply.
        System.setOut(System.err);
        if (List.of(args).contains("--versions")) {
            Versions.linked().forEach(driver.output::println);
            return;
        }
        Consumer<String> dispatch = List.of(args).contains("--sessions") ? new Sessions(driver::reply)::dispatch : driver::dispatch;
        try (BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8))) {
            input.lines().filter(line -> !line.isBlank()).forEach(dispatch);
        }
        // The libraries' threads would keep the process alive.
        Runtime.getRuntime().halt(0);
    }

    private void dispatch(String line) {
        List<String> words = List.of(line.strip().split("\\s+"));
        String id = words.get(0);
        if (words.size() < 2) {
            reply(id, "error no request");
            return;
        }
        String verb = words.get(1);
        List<String> args = words.subList(2, words.size());
        Contender contender = contenders.get(id);
        if (contender != null) {
            switch (verb) {
                case "open" -> reply(id, "error already open");
                case "cancel" -> contender.cancel();
                case "close" -> contenders.remove(id).end();
                default -> contender.submit(verb, args);
            }
        } else if ("open".equals(verb)) {
            contenders.put(id, new Contender(clients, text -> reply(id, text)));
            contenders.get(id).submit(verb, args);
        } else if (!"cancel".equals(verb)) {
            reply(id, "error not open");
        }
    }

    private void reply(String id, String text) {
        output.println(id + " " + text.replace('\n', ' ').replace('\r', ' '));
    }
}
