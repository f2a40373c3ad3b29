// Command kubernetes is six programs of Kubernetes in one executable, and our own k0s-decode.
//
// The name it is started under selects the program: install it once and link to it as kube-apiserver, kubelet and so on.
// Each entry below does what the main function of its upstream program does; the packages behind them are
// upstream's, unmodified. Processes of one executable share its pages, which is why a node runs them this way.
package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	_ "time/tzdata" // time zones of CronJobs, on hosts without a zone database

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"k0s.invalid/upstream/kubernetes/decode"
	_ "k8s.io/client-go/plugin/pkg/client/auth" // kubectl: authentication plugins
	"k8s.io/component-base/cli"
	"k8s.io/component-base/logs"
	_ "k8s.io/component-base/logs/json/register"          // --logging-format=json
	_ "k8s.io/component-base/metrics/prometheus/clientgo" // metrics of the API clients
	_ "k8s.io/component-base/metrics/prometheus/version"  // metric kubernetes_build_info
	kubectl "k8s.io/kubectl/pkg/cmd"
	kubectlutil "k8s.io/kubectl/pkg/cmd/util"
	apiserver "k8s.io/kubernetes/cmd/kube-apiserver/app"
	controllermanager "k8s.io/kubernetes/cmd/kube-controller-manager/app"
	proxy "k8s.io/kubernetes/cmd/kube-proxy/app"
	scheduler "k8s.io/kubernetes/cmd/kube-scheduler/app"
	kubelet "k8s.io/kubernetes/cmd/kubelet/app"
)

var programs = map[string]func(){
	"k0s-decode":              decode.Run,
	"kube-apiserver":          daemon(apiserver.NewAPIServerCommand),
	"kube-controller-manager": daemon(controllermanager.NewControllerManagerCommand),
	"kube-proxy":              runKubeProxy,
	"kube-scheduler":          daemon(func() *cobra.Command { return scheduler.NewSchedulerCommand() }),
	"kubectl":                 runKubectl,
	"kubelet":                 runKubelet,
}

func main() {
	name := filepath.Base(os.Args[0])
	run, known := programs[name]
	if !known {
		names := slices.Sorted(maps.Keys(programs))
		fmt.Fprintf(os.Stderr, "%s: cannot tell which program to run: start this executable through a link with one of the names %v\n", name, names)
		os.Exit(2)
	}
	run()
}

func daemon(command func() *cobra.Command) func() {
	return func() { os.Exit(cli.Run(command())) }
}

// runKubelet tells cAdvisor, which collects the metrics of containers inside kubelet, where containerd listens. Kubelet's own flag for
// this is gone since Kubernetes 1.37, and without containerd the metrics do not say which pod they are about.
func runKubelet() {
	if address := os.Getenv("CONTAINERD_ADDRESS"); address != "" {
		if err := flag.Set("containerd", address); err != nil {
			fmt.Fprintf(os.Stderr, "kubelet: cannot pass CONTAINERD_ADDRESS to cAdvisor: %v\n", err)
			os.Exit(1)
		}
	}
	daemon(func() *cobra.Command { return kubelet.NewKubeletCommand(context.Background()) })()
}

func runKubeProxy() {
	// It takes over the common set, to which the kubelet's cAdvisor has added its flags.
	flag.CommandLine = flag.NewFlagSet(os.Args[0], flag.ExitOnError)
	daemon(proxy.NewProxyCommand)()
}

func runKubectl() {
	// The servers' packages have added --version to the set that every command inherits.
	pflag.CommandLine = pflag.NewFlagSet(os.Args[0], pflag.ExitOnError)
	// Sets the verbosity before the command is built, because building it already logs (plugins, .kuberc).
	// Upstream ignores the error as well: the flag is parsed again, and reported, when the command runs.
	_, _ = logs.GlogSetter(kubectl.GetLogVerbosity(os.Args))
	if err := cli.RunNoErrOutput(kubectl.NewDefaultKubectlCommand()); err != nil {
		kubectlutil.CheckErr(err)
	}
}
