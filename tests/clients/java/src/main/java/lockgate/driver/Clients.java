package lockgate.driver;

import java.util.HashMap;
import java.util.Map;

/** Counts the users of each client, and closes it when the last one leaves. */
final class Clients {
    private final Map<Client.Id, Client> named = new HashMap<>();
    private final Map<Client, Integer> users = new HashMap<>();

    synchronized Client join(Client.Id id) {
        Client client = id.isShared() ? named.computeIfAbsent(id, Client::new) : new Client(id);
        users.merge(client, 1, Integer::sum);
        return client;
    }

    void leave(Client client) {
        if (removeUser(client) == 0) {
            client.close();
        }
    }

    /** Returns how many users remain. */
    private synchronized int removeUser(Client client) {
        int remaining = users.merge(client, -1, Integer::sum);
        if (remaining == 0) {
            users.remove(client);
            named.values().remove(client);
        }
        return remaining;
    }
}
