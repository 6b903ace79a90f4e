/* A node that cannot confirm its master stops acknowledging leases before the other nodes' grace can end.
 *
 * One node stays with the old master, which accepts writes throughout. Any message can take any time, and the node can pause between any two
 * steps. reclaim.pml has no clock, and takes this result as given. Times are in ticks of 100 ms. */

#define BOUNDS(bound) \
    bound(GRACE) \
    bound(SENTINEL_LAG) /* how long a majority of Sentinels names the old master after the promotion */

#define RULES(rule) \
    rule(require_confirmation) /* A node acknowledges leases only while its confirmation is valid. */ \
    rule(stop_at_half_grace) /* That is for half of the grace period. */ \
    rule(date_from_request) /* It counts from when the probe was sent. */ \
    rule(test_at_reply) /* It must be valid when the lock script's reply arrives. */ \
    rule(ask_every_replica) /* Replicas confirm only if all of them do. */ \
    rule(ask_majority) /* Sentinels confirm only as a majority. */

#include "settings.pml"

hidden byte one_master;

mtype = { IDLE, SENT, ANSWERED };

bit is_promoted;
byte promoted_age;
bit is_awaited; /* another node has reached the new master */
byte awaited_age;
bit is_passed; /* that node has stopped waiting, and grants */

mtype probe = IDLE;
byte probe_age;
byte confirmed_age;
bit has_call;

#define is_confirmed (!require_confirmation || confirmed_age < (stop_at_half_grace -> GRACE / 2 : GRACE))
/* The promoted replica denies at once. Another replica, or a minority of Sentinels, can be cut off together with the old master. */
#define replicas_confirm (!is_promoted || !ask_every_replica)
#define sentinels_confirm (!is_promoted || promoted_age < SENTINEL_LAG || !ask_majority)

inline advance(is_running, age) {
    age = (is_running && age < GRACE -> age + 1 : age)
}

init {
    read_settings();
    do
    :: d_step {
        advance(is_promoted && promoted_age < SENTINEL_LAG, promoted_age);
        advance(is_awaited, awaited_age);
        advance(probe != IDLE, probe_age);
        advance(true, confirmed_age);
        printf("- 100 ms pass\n")
    }
    :: d_step { !is_promoted -> is_promoted = true; printf("- a replica is promoted\n") }
    :: d_step { is_promoted && !is_awaited -> is_awaited = true; printf("- the other node starts to wait\n") }
    :: d_step { awaited_age == GRACE && !is_passed -> is_passed = true; printf("- the other node grants on the new master\n") }

    :: d_step { probe == IDLE -> probe = SENT; printf("- the node sends a probe\n") }
    :: d_step { probe == SENT && (replicas_confirm || sentinels_confirm) -> probe = ANSWERED; printf("- the old master is confirmed\n") }
    :: d_step {
        probe == ANSWERED ->
        confirmed_age = (date_from_request -> probe_age : 0);
        probe = IDLE;
        probe_age = 0;
        printf("- the node reads the confirmation\n")
    }
    :: d_step { probe != IDLE -> probe = IDLE; probe_age = 0; printf("- the probe fails\n") }

    :: d_step { !has_call && is_confirmed -> has_call = true; printf("- the node sends a lock script\n") }
    :: d_step {
        has_call && (is_confirmed || !test_at_reply) ->
        has_call = false;
        printf("- the node acknowledges a lease\n");
        require(one_master, !is_passed)
    }
    od
}
