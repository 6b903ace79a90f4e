package lockgate.driver;

import java.util.Optional;

/** Interrupts one call. The interrupt is not lost if it comes before the call begins, and never reaches a later call. */
final class Cancellation {
    private Optional<Thread> caller = Optional.empty();
    private boolean isCancelled;

    synchronized void cancel() {
        isCancelled = true;
        caller.ifPresent(Thread::interrupt);
    }

    synchronized void enter() throws InterruptedException {
        if (isCancelled) {
            throw new InterruptedException();
        }
        caller = Optional.of(Thread.currentThread());
    }

    synchronized void leave() {
        caller = Optional.empty();
        Thread.interrupted();
    }
}
