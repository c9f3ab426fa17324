// Package upstream runs two policy suites of other projects against the cluster that KUBECONFIG
// names. They use different namespaces and mostly wait, so they run side by side.
package upstream

import (
	"context"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
)

// The timeout for steps whose duration is not under test.
const setupTimeout = 5 * time.Minute

// connect returns a client without a rate limit.
func connect(t *testing.T) (*rest.Config, *kubernetes.Clientset) {
	settings, err := clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG"))
	require.NoError(t, err)
	settings.QPS = -1
	clients, err := kubernetes.NewForConfig(settings)
	require.NoError(t, err)
	return settings, clients
}

// runCase runs a subtest and prints its result at once, which the testing package does only at the
// end of a suite.
func runCase(t *testing.T, name string, body func(*testing.T)) {
	t.Run(name, func(t *testing.T) {
		t.Cleanup(func() {
			if t.Failed() || t.Skipped() {
				fmt.Println("failed:", t.Name())
			} else {
				fmt.Println("passed:", t.Name())
			}
		})
		body(t)
	})
}

// waitFor polls until the condition holds, for at most setupTimeout.
func waitFor(condition func(context.Context) bool) error {
	return wait.PollUntilContextTimeout(context.Background(), 200*time.Millisecond, setupTimeout, true,
		func(limited context.Context) (bool, error) { return condition(limited), nil })
}
