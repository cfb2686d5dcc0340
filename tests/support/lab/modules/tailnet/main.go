// A stand-in for Tailscale's coordination server: the control server and the relay of Tailscale's own tests.
// It listens on the address in its argument, and accepts only the key in the file in its second argument.
package main

import (
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"

	"tailscale.com/derp/derpserver"
	"tailscale.com/tailcfg"
	"tailscale.com/tstest/integration/testcontrol"
	"tailscale.com/types/key"
	"tailscale.com/types/logger"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	host, _, _ := net.SplitHostPort(os.Args[1])
	relay := httptest.NewUnstartedServer(derpserver.Handler(derpserver.New(key.NewNode(), logger.Discard)))
	relay.Listener = must(net.Listen("tcp", net.JoinHostPort(host, "0")))
	relay.StartTLS()
	node := &tailcfg.DERPNode{
		Name: "relay", RegionID: 1, HostName: host, IPv4: host, IPv6: "none", STUNPort: -1,
		DERPPort: relay.Listener.Addr().(*net.TCPAddr).Port, InsecureForTests: true,
	}
	region := &tailcfg.DERPRegion{RegionID: 1, RegionCode: "lab", Nodes: []*tailcfg.DERPNode{node}}
	log.Fatal(http.ListenAndServe(os.Args[1], &testcontrol.Server{
		ExplicitBaseURL: "http://" + os.Args[1],
		RequireAuthKey:  string(must(os.ReadFile(os.Args[2]))),
		AllOnline:       true,
		DERPMap:         &tailcfg.DERPMap{Regions: map[int]*tailcfg.DERPRegion{1: region}},
	}))
}
