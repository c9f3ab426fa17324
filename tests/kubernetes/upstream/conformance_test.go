package upstream

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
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
	settling := rest.CopyConfig(settings)
	settling.Wrap(func(next http.RoundTripper) http.RoundTripper { return settlingTransport{next} })
	objects, err := client.New(settling, client.Options{Scheme: kinds})
	require.NoError(t, err)

	conformance := suite.New(suite.Options{
		Client:                     objects,
		ClientSet:                  clients,
		KubeConfig:                 *settings,
		EnableAllSupportedFeatures: true,
		TimeoutConfig:              config.TimeoutConfig{RequestTimeout: time.Second, PokeTimeout: 30 * time.Second},
	})
	conformance.Setup(t)
	for _, test := range tests.ConformanceTests {
		runCase(t, test.ShortName, func(t *testing.T) { test.Run(t, conformance) })
	}
}

// settlingTransport gives each change a second to reach the nodes, as cyclonus does. The suite
// itself relies on retries.
type settlingTransport struct{ next http.RoundTripper }

func (s settlingTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	if request.Method != http.MethodGet {
		defer time.Sleep(time.Second)
	}
	return s.next.RoundTrip(request)
}
