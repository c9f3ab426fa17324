package upstream

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/mattfenwick/cyclonus/pkg/connectivity"
	"github.com/mattfenwick/cyclonus/pkg/connectivity/probe"
	"github.com/mattfenwick/cyclonus/pkg/generator"
	"github.com/mattfenwick/cyclonus/pkg/kube"
	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// Kubernetes does not let a policy block a pod's access to itself, but the model of cyclonus does.
const ignoreLoopback = true

// TestCyclonus runs every case that cyclonus generates for NetworkPolicy, also those that it
// excludes by default.
func TestCyclonus(t *testing.T) {
	t.Parallel()
	settings, clients := connect(t)
	cluster := &waitingCluster{Kubernetes: &kube.Kubernetes{ClientSet: clients, RestConfig: settings}}
	namespaces := []string{"x", "y", "z"}
	protocols := []core.Protocol{core.ProtocolTCP, core.ProtocolUDP, core.ProtocolSCTP}
	const batchJobs = true
	resources, err := probe.NewDefaultResources(cluster, namespaces, []string{"a", "b", "c"}, []int{80, 81}, protocols,
		nil, int(setupTimeout.Seconds()), batchJobs, "")
	require.NoError(t, err)
	inIPBlocks, err := resources.GetPod("z", "c")
	require.NoError(t, err)

	interpreter := connectivity.NewInterpreter(cluster, resources, &connectivity.InterpreterConfig{
		ResetClusterBeforeTestCase:       true,
		VerifyClusterStateBeforeTestCase: true,
		PerturbationWaitSeconds:          1,
		KubeProbeRetries:                 4,
		BatchJobs:                        batchJobs,
		IgnoreLoopback:                   ignoreLoopback,
	})
	printer := connectivity.Printer{IgnoreLoopback: ignoreLoopback}
	const allowDNS = true
	for index, test := range generator.NewTestCaseGenerator(allowDNS, inIPBlocks.IP, namespaces, nil, nil).GenerateTestCases() {
		runCase(t, fmt.Sprintf("%03d", index+1), func(t *testing.T) {
			t.Log(test.Description, test.Tags.Keys())
			cluster.timeouts.Clear()
			result := interpreter.ExecuteTestCase(test)
			require.NoError(t, result.Err)
			for _, step := range result.Steps {
				checkTries(t, step)
			}
			if !result.Passed(ignoreLoopback) {
				printer.PrintTestCaseResult(result)
				t.Fail()
			}
		})
	}
}

// checkTries prints the retries of a step. They excuse a late answer, but no connection that was
// wrongly allowed.
func checkTries(t *testing.T, step *connectivity.StepResult) {
	for try, table := range step.KubeProbes {
		if try > 0 {
			fmt.Println("retried:", t.Name())
		}
		for _, pair := range table.Wrapped.Keys() {
			if ignoreLoopback && pair.From == pair.To {
				continue
			}
			expected := step.SimulatedProbe.Get(pair.From, pair.To).JobResults
			for port, found := range table.Get(pair.From, pair.To).JobResults {
				if found.Combined == probe.ConnectivityAllowed && expected[port].Combined != probe.ConnectivityAllowed {
					t.Errorf("try %d wrongly allowed %s to %s on %s", try+1, pair.From, pair.To, port)
				}
			}
		}
	}
}

// waitingCluster adds the waits that cyclonus needs on a busy machine.
type waitingCluster struct {
	*kube.Kubernetes
	// The timeout for the next batch of each pod that has sent one in this case.
	timeouts sync.Map
}

// ExecuteRemoteCommand runs a batch of probes. Every denied probe takes the whole timeout, so a
// case starts with a short one. It doubles with each batch, because cyclonus repeats the probes if
// an answer came too late.
func (c *waitingCluster) ExecuteRemoteCommand(namespace, pod, container string, command []string) (string, string, error, error) {
	key := namespace + "/" + pod
	stored, _ := c.timeouts.LoadOrStore(key, 500*time.Millisecond)
	timeout := stored.(time.Duration)
	c.timeouts.Store(key, min(2*timeout, 8*time.Second))
	return c.Kubernetes.ExecuteRemoteCommand(namespace, pod, container, append(command, "--timeout", timeout.String()))
}

// CreateNamespace waits for the service account, without which no pod can be created in the
// namespace.
func (c *waitingCluster) CreateNamespace(namespace *core.Namespace) (*core.Namespace, error) {
	created, err := c.Kubernetes.CreateNamespace(namespace)
	if err != nil {
		return nil, err
	}
	return created, waitFor(func(limited context.Context) bool {
		_, err := c.ClientSet.CoreV1().ServiceAccounts(namespace.Name).Get(limited, "default", meta.GetOptions{})
		return err == nil
	})
}
