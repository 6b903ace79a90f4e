package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"go.opentelemetry.io/otel/codes"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	lockgate "lockgate.invalid/lockgate.git/clients/go"
	"lockgate.invalid/lockgate.git/clients/go/lockgateotel"
)

func TestTheWaitAndTheHoldAreSpansBelowTheCallers(t *testing.T) {
	_, client := start(t, redis.Options{})
	recorder := tracetest.NewSpanRecorder()
	provider := sdk.NewTracerProvider(sdk.WithSpanProcessor(recorder))
	locks := lockgate.New(client, lockgate.WithPrefix("app:"), lockgate.WithTracer(lockgateotel.NewTracer(provider)))
	defer locks.Close()
	ctx, request := provider.Tracer("test").Start(t.Context(), "request")
	defer request.End()
	// It takes the spans that have ended since its last call.
	expectSpans := func(expected ...string) {
		t.Helper()
		var found []string
		for _, span := range recorder.Ended() {
			words := []string{span.Name()}
			for _, attribute := range span.Attributes() {
				words = append(words, fmt.Sprint(attribute.Key, "=", attribute.Value.AsInterface()))
			}
			if span.Status().Code == codes.Error {
				words = append(words, "failed")
			}
			if !span.Parent().Equal(request.SpanContext()) {
				words = append(words, "elsewhere")
			}
			found = append(found, strings.Join(words, " "))
		}
		recorder.Reset()
		if !slices.Equal(found, expected) {
			t.Fatalf("expected the spans %q, but got %q", expected, found)
		}
	}
	attributes := func(lock *lockgate.Lock) string { return fmt.Sprint(" lock.key=app:traced lock.fence=", lock.Fence()) }

	lock, err := locks.Acquire(ctx, "traced")
	expect(t, err)
	expectSpans("lock.wait" + attributes(lock))

	_, err = locks.TryAcquire(ctx, "traced")
	expect(t, err, lockgate.ErrTimeout)
	_, err = locks.Acquire(ctx, "traced", lockgate.WithWait(time.Millisecond))
	expect(t, err, lockgate.ErrTimeout)
	expectSpans("lock.wait lock.key=app:traced", "lock.wait lock.key=app:traced failed")

	expect(t, lock.Release())
	expect(t, lock.Release())
	expectSpans("lock.hold" + attributes(lock))

	expect(t, locks.Do(ctx, "traced", func(ctx context.Context, forced *lockgate.Lock) error {
		lock = forced
		return client.Do(t.Context(), "LOCK.FORCE", forced.Key()).Err()
	}), lockgate.ErrLost)
	expectSpans("lock.wait"+attributes(lock), "lock.hold"+attributes(lock)+" failed")
}
