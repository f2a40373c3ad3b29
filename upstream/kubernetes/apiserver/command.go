// Package apiserver starts upstream's kube-apiserver with OpenAPI documents that are built on demand, and with fewer idle writes.
//
// Upstream's command gives no access to the server between its configuration and its start, so this file takes the same steps with
// the same packages. It follows cmd/kube-apiserver/app/server.go of Kubernetes 1.37; compare the two for each minor release.
package apiserver

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	generic "k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/server/flagz"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	cliflag "k8s.io/component-base/cli/flag"
	"k8s.io/component-base/cli/globalflag"
	"k8s.io/component-base/compatibility"
	"k8s.io/component-base/featuregate"
	"k8s.io/component-base/logs"
	logsapi "k8s.io/component-base/logs/api/v1"
	"k8s.io/component-base/term"
	"k8s.io/component-base/version"
	"k8s.io/component-base/version/verflag"
	"k8s.io/klog/v2"
	"k8s.io/kubernetes/cmd/kube-apiserver/app"
	"k8s.io/kubernetes/cmd/kube-apiserver/app/options"
)

const name = "kube-apiserver"

// NewCommand returns the command, which has upstream's flags.
func NewCommand() *cobra.Command {
	settings := options.NewServerRunOptions()
	registry := settings.GenericServerRunOptions.ComponentGlobalsRegistry
	gates := registry.FeatureGateFor(compatibility.DefaultKubeComponent)
	stopped := generic.SetupSignalContext()

	command := &cobra.Command{Use: name, Long: "Serves the Kubernetes API.", SilenceUsage: true}
	command.SetContext(stopped)
	command.Args = func(_ *cobra.Command, arguments []string) error {
		if slices.ContainsFunc(arguments, func(argument string) bool { return argument != "" }) {
			return fmt.Errorf("%s takes only flags, but got %q", name, arguments)
		}
		return nil
	}
	command.PersistentPreRunE = func(*cobra.Command, []string) error {
		// The server would otherwise log its warnings to its own clients.
		rest.SetDefaultWarningHandler(rest.NoWarnings{})
		return registry.Set()
	}
	command.RunE = func(*cobra.Command, []string) error {
		verflag.PrintAndExitIfRequested()
		if err := logsapi.ValidateAndApply(settings.Logs, gates); err != nil {
			return err
		}
		cliflag.PrintFlags(command.Flags())
		complete, err := settings.Complete(stopped)
		if err != nil {
			return err
		}
		if err := errors.Join(complete.Validate()...); err != nil {
			return err
		}
		gates.(featuregate.MutableFeatureGate).AddMetrics()
		registry.AddMetrics()
		return serve(stopped, complete)
	}

	groups := settings.Flags()
	settings.Flagz = flagz.NamedFlagSetsReader{FlagSets: groups}
	global := groups.FlagSet("global")
	verflag.AddFlags(global)
	globalflag.AddGlobalFlags(global, name, logs.SkipLoggingConfigurationFlags())
	for _, group := range groups.FlagSets {
		command.Flags().AddFlagSet(group)
	}
	width, _, _ := term.TerminalSize(command.OutOrStdout())
	cliflag.SetUsageAndHelpFunc(command, groups, width)
	return command
}

func serve(stopped context.Context, settings options.CompletedOptions) (err error) {
	klog.Infof("Version: %+v", version.Get())
	if settings.InformerName, err = cache.NewInformerName(name); err != nil {
		return err
	}
	config, err := app.NewConfig(settings)
	if err != nil {
		return err
	}
	if err := renewWithoutWrites(config.KubeAPIs); err != nil {
		return err
	}
	// The server of the built-in kinds. Those of custom resources and of aggregation have copies of this configuration.
	builtIn := config.KubeAPIs.ControlPlane.Generic
	builtIn.SkipOpenAPIInstallation = true
	releaseBuilders(builtIn)
	complete, err := config.Complete()
	if err != nil {
		return err
	}
	chain, err := app.CreateServerChain(complete)
	if err != nil {
		return err
	}
	serveOpenAPI(chain.GenericAPIServer.NextDelegate().(*generic.GenericAPIServer), builtIn)
	prepared, err := chain.PrepareRun()
	if err != nil {
		return err
	}
	// Nothing reads these schemas after the start.
	builtIn.OpenAPIV3Config.Definitions = nil
	return prepared.Run(stopped)
}
