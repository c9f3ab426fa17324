package upstream

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/kubernetes/scheme"
	"sigs.k8s.io/controller-runtime/pkg/client"
	policy "sigs.k8s.io/network-policy-api/apis/v1beta1"
	"sigs.k8s.io/network-policy-api/conformance/tests"
	"sigs.k8s.io/network-policy-api/conformance/utils/config"
	"sigs.k8s.io/network-policy-api/conformance/utils/suite"
)

// TestConformance runs the standard and experimental cases for ClusterNetworkPolicy.
func TestConformance(t *testing.T) {
	t.Parallel()
	settings, clients := connect(t)
	kinds := runtime.NewScheme()
	require.NoError(t, scheme.AddToScheme(kinds))
	require.NoError(t, policy.Install(kinds))
	objects, err := client.New(settings, client.Options{Scheme: kinds})
	require.NoError(t, err)

	conformance := suite.New(suite.Options{
		Client:                     objects,
		ClientSet:                  clients,
		KubeConfig:                 *settings,
		EnableAllSupportedFeatures: true,
		TimeoutConfig:              config.TimeoutConfig{RequestTimeout: time.Second, PokeTimeout: 30 * time.Second},
	})
	conformance.Setup(t)
	separateClientFromNode(t, clients)
	for _, test := range tests.ConformanceTests {
		runCase(t, test.ShortName, func(t *testing.T) { test.Run(t, conformance) })
	}
}

// separateClientFromNode moves the client of the two EgressNodePeers cases off the node that they probe. The suite
// leaves this to the scheduler, and with Weft no policy stands between a pod and its own node.
func separateClientFromNode(t *testing.T, clients *kubernetes.Clientset) {
	const name = "harry-potter-1"
	pods := clients.CoreV1().Pods("network-policy-conformance-gryffindor")
	servers := clients.CoreV1().Pods("network-policy-conformance-forbidden-forrest")
	server, err := servers.Get(t.Context(), "centaur-1", meta.GetOptions{})
	require.NoError(t, err)
	node := server.Spec.NodeName
	isElsewhere := func(limited context.Context) bool {
		pod, err := pods.Get(limited, name, meta.GetOptions{})
		return err == nil && pod.Spec.NodeName != node && pod.Status.Phase == core.PodRunning
	}
	if isElsewhere(t.Context()) {
		return
	}
	cordon := func(on bool) {
		patch := fmt.Appendf(nil, `{"spec": {"unschedulable": %t}}`, on)
		_, err := clients.CoreV1().Nodes().Patch(t.Context(), node, types.MergePatchType, patch, meta.PatchOptions{})
		require.NoError(t, err)
	}
	cordon(true)
	defer cordon(false)
	require.NoError(t, pods.Delete(t.Context(), name, *meta.NewDeleteOptions(1)))
	require.NoError(t, waitFor(isElsewhere), "%s did not start on another node than %s", name, node)
}
