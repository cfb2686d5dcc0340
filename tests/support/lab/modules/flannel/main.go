// flannel's VXLAN backend and its Kubernetes subnet manager, which are the parts that Canal and k3s use.
// The complete program needs cgo. Like it, this one reads FLANNELD_IFACE, and exits if there is no such interface.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"sync"

	"github.com/flannel-io/flannel/pkg/backend"
	_ "github.com/flannel-io/flannel/pkg/backend/vxlan"
	"github.com/flannel-io/flannel/pkg/ipmatch"
	"github.com/flannel-io/flannel/pkg/subnet/kube"
)

// The bridge plugin takes the place of Calico's.
const cniConfig = `{"cniVersion": "1.0.0", "name": "flannel", "plugins": [{"type": "bridge", "bridge": "cni0",
"isGateway": true, "hairpinMode": true, "mtu": %d,
"ipam": {"type": "host-local", "ranges": [[{"subnet": "%s"}]], "routes": [{"dst": "0.0.0.0/0"}]}}]}`

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx := context.Background()
	subnets := must(kube.NewSubnetManager(ctx, "", "", "flannel.alpha.coreos.com", "/etc/kube-flannel/net-conf.json", true))
	config := must(subnets.GetNetworkConfig(ctx))
	family := must(ipmatch.GetIPFamily(config.EnableIPv4, config.EnableIPv6))
	external := must(ipmatch.LookupExtIface(os.Getenv("FLANNELD_IFACE"), "", "", family, ipmatch.PublicIPOpts{}))
	vxlan := must(backend.NewManager(ctx, subnets, external).GetBackend(config.BackendType))
	network := must(vxlan.RegisterNetwork(ctx, &sync.WaitGroup{}, config))
	text := fmt.Sprintf(cniConfig, network.MTU(), network.Lease().Subnet)
	must(0, os.WriteFile("/etc/cni/net.d/10-flannel.conflist", []byte(text), 0o644))
	network.Run(ctx)
}
