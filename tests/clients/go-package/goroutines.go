package main

import (
	"fmt"
	"runtime"
	"strings"
	"time"
)

const patience = 20 * time.Second

// awaitNoGoroutines waits until no goroutine runs the package's code, or was started by it.
func awaitNoGoroutines() error {
	buffer := make([]byte, 1<<22)
	for start := time.Now(); ; time.Sleep(10 * time.Millisecond) {
		stacks := string(buffer[:runtime.Stack(buffer, true)])
		if !strings.Contains(stacks, "lockgate.invalid/") {
			return nil
		}
		if time.Since(start) > patience {
			return fmt.Errorf("the package has left goroutines behind:\n%s", stacks)
		}
	}
}
