// Command plugins is all plugins of the CNI project in one executable.
//
// On a node, each plugin is a file of one line that names this executable as its interpreter (images.toml), so the first argument is
// the plugin's path. Unlike links, these files can be replaced one by one: other programs install plugins in the same directory, and
// some write into the files that they find there.
package main

import (
	"fmt"
	"os"
	"path/filepath"

	dhcp "github.com/containernetworking/plugins/plugins/ipam/dhcp"
	hostlocal "github.com/containernetworking/plugins/plugins/ipam/host-local"
	static "github.com/containernetworking/plugins/plugins/ipam/static"
	bridge "github.com/containernetworking/plugins/plugins/main/bridge"
	dummy "github.com/containernetworking/plugins/plugins/main/dummy"
	hostdevice "github.com/containernetworking/plugins/plugins/main/host-device"
	ipvlan "github.com/containernetworking/plugins/plugins/main/ipvlan"
	loopback "github.com/containernetworking/plugins/plugins/main/loopback"
	macvlan "github.com/containernetworking/plugins/plugins/main/macvlan"
	ptp "github.com/containernetworking/plugins/plugins/main/ptp"
	tap "github.com/containernetworking/plugins/plugins/main/tap"
	vlan "github.com/containernetworking/plugins/plugins/main/vlan"
	bandwidth "github.com/containernetworking/plugins/plugins/meta/bandwidth"
	firewall "github.com/containernetworking/plugins/plugins/meta/firewall"
	portmap "github.com/containernetworking/plugins/plugins/meta/portmap"
	sbr "github.com/containernetworking/plugins/plugins/meta/sbr"
	tuning "github.com/containernetworking/plugins/plugins/meta/tuning"
	vrf "github.com/containernetworking/plugins/plugins/meta/vrf"
)

var plugins = map[string]func(){
	"bandwidth":   bandwidth.Main,
	"bridge":      bridge.Main,
	"dhcp":        dhcp.Main,
	"dummy":       dummy.Main,
	"firewall":    firewall.Main,
	"host-device": hostdevice.Main,
	"host-local":  hostlocal.Main,
	"ipvlan":      ipvlan.Main,
	"loopback":    loopback.Main,
	"macvlan":     macvlan.Main,
	"portmap":     portmap.Main,
	"ptp":         ptp.Main,
	"sbr":         sbr.Main,
	"static":      static.Main,
	"tap":         tap.Main,
	"tuning":      tuning.Main,
	"vlan":        vlan.Main,
	"vrf":         vrf.Main,
}

func main() {
	if len(os.Args) > 1 {
		if run, known := plugins[filepath.Base(os.Args[1])]; known {
			os.Args = os.Args[1:]
			run()
			return
		}
	}
	fmt.Fprintln(os.Stderr, "usage: plugins PATH, where PATH ends with the name of a CNI plugin")
	os.Exit(2)
}
