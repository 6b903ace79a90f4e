// Package lockgateotel records the waits for Lockgate's locks, and their holds, as spans of OpenTelemetry.
//
//	locks := lockgate.New(client, lockgate.WithTracer(lockgateotel.NewTracer(otel.GetTracerProvider())))
//
// It is a module of its own, so that only a program that uses OpenTelemetry depends on that.
package lockgateotel

import (
	"context"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"
)

// Tracer is the argument of lockgate.WithTracer. Its spans have the attributes lock.key and lock.fence.
type Tracer struct {
	tracer trace.Tracer
}

// NewTracer returns a tracer whose spans go to provider.
func NewTracer(provider trace.TracerProvider) *Tracer {
	return &Tracer{provider.Tracer("lockgate")}
}

// Start implements lockgate.Tracer.
func (t *Tracer) Start(ctx context.Context, name, key string) (end func(fence int64, err error)) {
	_, span := t.tracer.Start(ctx, name, trace.WithAttributes(attribute.String("lock.key", key)))
	return func(fence int64, err error) {
		if fence != 0 {
			span.SetAttributes(attribute.Int64("lock.fence", fence))
		}
		if err != nil {
			span.SetStatus(codes.Error, err.Error())
		}
		span.End()
	}
}
