package main

import (
	"os"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	lookEvery = 10 * time.Second
	// A program is quiet while it allocates less than this between two looks. That bounds the collections below to 2 % of a core.
	quietBytes = 8 << 20
	// Garbage that is worth a collection: this part of the live heap, and at least so many bytes.
	garbagePart, garbageBytesMin = 16, 512 << 10
)

// returnUnusedMemory gives memory back to the kernel while the program has little to do.
//
// Go keeps what the heap may grow into until the next collection, and an idle program needs minutes to fill that. A busy one is left alone.
func returnUnusedMemory() {
	if os.Getenv("GOGC") == "off" {
		return
	}
	samples := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}, {Name: "/gc/heap/live:bytes"}}
	var atLastLook, atLastReturn uint64
	for range time.Tick(lookEvery) {
		metrics.Read(samples)
		allocated, live := samples[0].Value.Uint64(), samples[1].Value.Uint64()
		if allocated-atLastLook < quietBytes && allocated-atLastReturn > max(live/garbagePart, garbageBytesMin) {
			debug.FreeOSMemory()
			atLastReturn = allocated
		}
		atLastLook = allocated
	}
}
