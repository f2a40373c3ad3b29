// Command kubernetes is seven upstream programs in one executable: six of Kubernetes, and konnectivity-server.
// k0s-decode is our own, and so is the start of kube-apiserver.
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
	"k0s.invalid/upstream/kubernetes/apiserver"
	"k0s.invalid/upstream/kubernetes/decode"
	_ "k0s.invalid/upstream/kubernetes/owninit"
	_ "k8s.io/client-go/plugin/pkg/client/auth" // kubectl: authentication plugins
	"k8s.io/component-base/cli"
	"k8s.io/component-base/logs"
	_ "k8s.io/component-base/logs/json/register"          // --logging-format=json
	_ "k8s.io/component-base/metrics/prometheus/clientgo" // metrics of the API clients
	_ "k8s.io/component-base/metrics/prometheus/version"  // metric kubernetes_build_info
	"k8s.io/klog/v2"
	kubectl "k8s.io/kubectl/pkg/cmd"
	kubectlutil "k8s.io/kubectl/pkg/cmd/util"
	controllermanager "k8s.io/kubernetes/cmd/kube-controller-manager/app"
	proxy "k8s.io/kubernetes/cmd/kube-proxy/app"
	scheduler "k8s.io/kubernetes/cmd/kube-scheduler/app"
	kubelet "k8s.io/kubernetes/cmd/kubelet/app"
	konnectivity "sigs.k8s.io/apiserver-network-proxy/cmd/server/app"
	konnectivityoptions "sigs.k8s.io/apiserver-network-proxy/cmd/server/app/options"
	konnectivityutil "sigs.k8s.io/apiserver-network-proxy/pkg/util"
)

var programs = map[string]func(){
	"k0s-decode":              decode.Run,
	"konnectivity-server":     runKonnectivityServer,
	"kube-apiserver":          daemon(apiserver.NewCommand),
	"kube-controller-manager": daemon(controllermanager.NewControllerManagerCommand),
	"kube-proxy":              daemon(proxy.NewProxyCommand),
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
	go returnUnusedMemory()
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

func runKubectl() {
	// Sets the verbosity before the command is built, because building it already logs (plugins, .kuberc).
	// Upstream ignores the error as well: the flag is parsed again, and reported, when the command runs.
	_, _ = logs.GlogSetter(kubectl.GetLogVerbosity(os.Args))
	if err := cli.RunNoErrOutput(kubectl.NewDefaultKubectlCommand()); err != nil {
		kubectlutil.CheckErr(err)
	}
}

func runKonnectivityServer() {
	options := konnectivityoptions.NewProxyRunOptions()
	command := konnectivity.NewProxyCommand(&konnectivity.Proxy{}, options)
	command.Flags().AddFlagSet(options.Flags())
	logging := flag.NewFlagSet(command.Name(), flag.ExitOnError)
	klog.InitFlags(logging)
	_ = logging.Set("v", "4") // klog has this flag, and takes any number
	logging.VisitAll(func(option *flag.Flag) {
		option.Name = konnectivityutil.Normalize(option.Name)
		command.Flags().AddGoFlag(option)
	})
	err := command.Execute()
	klog.Flush()
	if err != nil {
		fmt.Fprintf(os.Stderr, "konnectivity-server: %v\n", err)
		os.Exit(1)
	}
}
