// Command pods is the programs of k0s's system pods in one executable.
//
// The name it is started under selects the program. Each entry below does what the main function of the upstream project does, with
// upstream's packages, unmodified. All system images have this executable in the same layer, so their processes share its pages.
package main

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"net/http"
	_ "net/http/pprof" // kube-router --enable-pprof
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"

	kuberouter "github.com/cloudnativelabs/kube-router/v2/pkg/cmd"
	kuberouteroptions "github.com/cloudnativelabs/kube-router/v2/pkg/options"
	kuberouterversion "github.com/cloudnativelabs/kube-router/v2/pkg/version"
	"github.com/coredns/coredns/coremain"
	"github.com/spf13/pflag"
	_ "k0s.invalid/upstream/pods/owninit"
	"k8s.io/apiserver/pkg/server"
	"k8s.io/component-base/cli"
	"k8s.io/component-base/logs"
	_ "k8s.io/component-base/logs/json/register"          // --logging-format=json
	_ "k8s.io/component-base/metrics/prometheus/clientgo" // metrics of the API clients
	_ "k8s.io/component-base/metrics/prometheus/version"  // metric kubernetes_build_info
	"k8s.io/klog/v2"
	proxy "k8s.io/kubernetes/cmd/kube-proxy/app"
	agent "sigs.k8s.io/apiserver-network-proxy/cmd/agent/app"
	agentoptions "sigs.k8s.io/apiserver-network-proxy/cmd/agent/app/options"
	"sigs.k8s.io/apiserver-network-proxy/pkg/util"
	metricsserver "sigs.k8s.io/metrics-server/cmd/metrics-server/app"
)

var programs = map[string]func() error{
	"kube-proxy":     runKubeProxy,
	"kube-router":    runKubeRouter,
	"metrics-server": runMetricsServer,
	"proxy-agent":    runProxyAgent,
}

func main() {
	go returnUnusedMemory()
	name := filepath.Base(os.Args[0])
	if name == "coredns" {
		coremain.Run()
		return
	}
	run, known := programs[name]
	if !known {
		names := slices.Sorted(maps.Keys(programs))
		fmt.Fprintf(os.Stderr, "%s: cannot tell which program to run: start this executable through a link named coredns or one of %v\n", name, names)
		os.Exit(2)
	}
	// CoreDNS's packages have added their flags to the common set.
	flag.CommandLine = flag.NewFlagSet(name, flag.ExitOnError)
	if err := run(); err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", name, err)
		os.Exit(1)
	}
}

func runKubeProxy() error {
	os.Exit(cli.Run(proxy.NewProxyCommand()))
	return nil
}

func runKubeRouter() error {
	kuberouterversion.Version = releaseOf("github.com/cloudnativelabs/kube-router/v2")
	// Kubernetes' packages have added theirs, too.
	pflag.CommandLine = pflag.NewFlagSet(os.Args[0], pflag.ExitOnError)
	klog.InitFlags(nil)
	config := kuberouteroptions.NewKubeRouterConfig()
	config.AddFlags(pflag.CommandLine)
	pflag.Parse()
	// It has its own flag for the verbosity.
	if err := flag.CommandLine.Parse([]string{"-logtostderr=true", "-v=" + config.VLevel}); err != nil {
		return err
	}
	switch {
	case config.HelpRequested:
		pflag.Usage()
		return nil
	case config.Version:
		kuberouterversion.PrintVersion(false)
		return nil
	case config.CleanupConfig:
		kuberouter.CleanupConfigAndExit()
		return nil
	}
	if os.Geteuid() != 0 {
		return errors.New("only root can set up the routes and packet filters of a node")
	}
	router, err := kuberouter.NewKubeRouterDefault(config)
	if err != nil {
		return err
	}
	if config.EnablePprof {
		go func() { klog.Errorf("no profiles: %v", http.ListenAndServe(":6060", nil)) }()
	}
	return router.Run()
}

func runMetricsServer() error {
	if slices.Contains(os.Args, "--version") {
		fmt.Println(releaseOf("sigs.k8s.io/metrics-server"))
		return nil
	}
	logs.InitLogs()
	defer logs.FlushLogs()
	return metricsserver.NewMetricsServerCommand(server.SetupSignalHandler()).Execute()
}

func runProxyAgent() error {
	defer klog.Flush()
	options := agentoptions.NewGrpcProxyAgentOptions()
	command := agent.NewAgentCommand(&agent.Agent{}, options)
	command.Flags().AddFlagSet(options.Flags())
	klog.InitFlags(nil)
	if err := flag.Set("v", "4"); err != nil {
		return err
	}
	flag.CommandLine.VisitAll(func(logging *flag.Flag) {
		logging.Name = util.Normalize(logging.Name)
		command.Flags().AddGoFlag(logging)
	})
	return command.Execute()
}

// releaseOf returns the release of a module in this executable, for programs that learn theirs when upstream links them.
func releaseOf(module string) string {
	info, _ := debug.ReadBuildInfo()
	for _, dependency := range info.Deps {
		if dependency.Path == module {
			return dependency.Version
		}
	}
	return "unknown"
}
