package main

import (
	"runtime/debug"
	"time"
)

// returnUnusedMemory gives memory back to the kernel while the program has little to do.
//
// Go keeps what the heap may grow into until the next collection, and an idle program needs minutes to fill that. A busy one, which
// collects by itself within a minute, is left alone.
func returnUnusedMemory() {
	var before, now debug.GCStats
	for range time.Tick(time.Minute) {
		debug.ReadGCStats(&now)
		if now.NumGC == before.NumGC {
			debug.FreeOSMemory()
		}
		debug.ReadGCStats(&before)
	}
}
