// Command containerd is containerd and its client ctr in one executable.
//
// Started through a link named ctr it is the client, under any other name the daemon. Both entries do what the main functions
// of github.com/containerd/containerd/v2/cmd do, with upstream's packages, unmodified. The shim stays an executable of its own:
// one runs for every pod, and it is half the size.
package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	_ "github.com/containerd/containerd/v2/cmd/containerd/builtins" // the daemon's plugins
	daemon "github.com/containerd/containerd/v2/cmd/containerd/command"
	client "github.com/containerd/containerd/v2/cmd/ctr/app"
)

func main() {
	name, run := "containerd", daemon.App().Run
	if filepath.Base(os.Args[0]) == "ctr" {
		name, run = "ctr", client.New().Run
	}
	if err := run(context.Background(), os.Args); err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", name, err)
		os.Exit(1)
	}
}
