// The released controller and repository server of Argo CD, without its web server and its command line.
// The first argument selects one. Their cache is miniredis, a stand-in for Redis, as in "argocd --core".
package main

import (
	"log"
	"os"

	"github.com/alicebob/miniredis/v2"
	controller "github.com/argoproj/argo-cd/v3/cmd/argocd-application-controller/commands"
	reposerver "github.com/argoproj/argo-cd/v3/cmd/argocd-repo-server/commands"
)

func main() {
	cache, err := miniredis.Run()
	if err != nil {
		log.Fatal(err)
	}

	newCommand := controller.NewCommand
	if os.Args[1] == "repo-server" {
		newCommand = reposerver.NewCommand
	}

	command := newCommand()
	command.SetArgs(append(os.Args[2:], "--redis="+cache.Addr()))
	if err := command.Execute(); err != nil {
		log.Fatal(err)
	}
}
