//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const (
	chartDir   = "../../../ops/helm/almanac"
	claimsPath = "/api/v1/namespaces/test/persistentvolumeclaims"
	peersName  = "almanac-peers.test.svc.cluster.local"
)

func needHelm(t *testing.T) string {
	tier.NeedProcesses(t)
	return tier.Program(t, "ALMANAC_KUBE_HELM", "`.ci/run kubernetes` installs the program")
}

// chartCluster is Kubernetes' real API server and controllers, with a stand-in for its machines.
type chartCluster struct {
	*kubelet
	kubeconfig string
}

func startChartCluster(t *testing.T) *chartCluster {
	needHelm(t)
	s := startAPIServer(t, start(t, 1).Endpoints(), "--feature-gates=PodTopologyLabelsAdmission=true")
	s.do("POST /api/v1/namespaces",
		`{"metadata":{"name":"test","labels":{"pod-security.kubernetes.io/enforce":"restricted"}}}`, http.StatusCreated)
	for _, path := range filepath.SplitList(os.Getenv("ALMANAC_KUBE_CRDS")) {
		var definition struct{ Metadata struct{ Name string } }
		var whole map[string]any
		text, err := os.ReadFile(path)
		if err != nil || yaml.Unmarshal(text, &whole) != nil || yaml.Unmarshal(text, &definition) != nil {
			t.Fatalf("cannot read %s: %v", path, err)
		}
		body, _ := json.Marshal(whole)
		s.do("POST /apis/apiextensions.k8s.io/v1/customresourcedefinitions", string(body), http.StatusCreated)
		plural, group, _ := strings.Cut(definition.Metadata.Name, ".")
		s.await("GET /apis/"+group+"/v1/"+plural, "", http.StatusOK)
	}
	c := &chartCluster{startKubelet(s), filepath.Join(t.TempDir(), "kubeconfig")}
	if err := os.WriteFile(c.kubeconfig, fmt.Appendf(nil, `{apiVersion: v1, kind: Config, current-context: test,
clusters: [{name: test, cluster: {server: %q, insecure-skip-tls-verify: true}}],
users: [{name: test, user: {token: secret}}],
contexts: [{name: test, context: {cluster: test, user: test, namespace: test}}]}`, s.url), 0o600); err != nil {
		t.Fatal(err)
	}
	c.background("controllers", filepath.Join(filepath.Dir(needAPIServer(t)), "kube-controller-manager"),
		"--kubeconfig="+c.kubeconfig, "--leader-elect=false", "--secure-port=0",
		"--controllers=statefulset,deployment,replicaset,job,cronjob,endpointslice,"+
			"disruption,garbagecollector,serviceaccount,pvc-protection")
	return c
}

// helm installs or upgrades the release, and keeps the values of earlier calls.
func (c *chartCluster) helm(values string, flags ...string) {
	c.Helper()
	if a := run(c.T, time.Minute, "", needHelm(c.T), append(flags, "--kubeconfig", c.kubeconfig, "upgrade", "--install",
		"--reuse-values", "almanac", chartDir, "--set", "image.repository=almanac,config.memory=256MiB,"+values)...,
	); a.code != 0 {
		c.Fatalf("%+v", a)
	}
}

// awaitRollout waits until exactly n pods exist, and all are up to date and ready.
func (c *chartCluster) awaitRollout(n int) {
	c.Helper()
	poll.Until(c, 2*time.Minute, fmt.Sprint(n, " ready pods"), func(ctx context.Context) error {
		var set struct {
			Metadata struct{ Generation int }
			Status   struct{ ObservedGeneration, Replicas, ReadyReplicas, UpdatedReplicas int }
		}
		err := c.call(ctx, "GET /apis/apps/v1/namespaces/test/statefulsets/almanac", "", &set)
		if s := set.Status; err == nil && (s.ObservedGeneration != set.Metadata.Generation ||
			s.Replicas != n || s.ReadyReplicas != n || s.UpdatedReplicas != n) {
			return fmt.Errorf("%+v", set)
		}
		return err
	})
}

// awaitOutput repeats a command in the first pod until it prints a text.
func (c *chartCluster) awaitOutput(want string, args ...string) {
	c.Helper()
	poll.Until(c, time.Minute, want, func(context.Context) error {
		if a := c.exec("almanac-0", args...); !strings.Contains(a.out, want) {
			return fmt.Errorf("%+v", a)
		}
		return nil
	})
}

func (c *chartCluster) mustExec(pod string, args ...string) {
	c.Helper()
	if a := c.exec(pod, args...); a.code != 0 {
		c.Fatalf("%v: %+v", args, a)
	}
}

// awaitLog waits until a pod whose name starts with the prefix has printed a text.
func (c *chartCluster) awaitLog(prefix, want string) {
	c.Helper()
	poll.Until(c, time.Minute, want, func(context.Context) string {
		paths, _ := filepath.Glob(filepath.Join(c.dir, prefix+"*.log"))
		for _, path := range paths {
			if text, _ := os.ReadFile(path); strings.Contains(string(text), want) {
				return ""
			}
		}
		return fmt.Sprint("it is not in ", paths)
	})
}

func (c *chartCluster) createSecret(name string, data map[string][]byte) {
	body, _ := json.Marshal(map[string]any{"metadata": map[string]string{"name": name}, "data": data})
	c.do("POST /api/v1/namespaces/test/secrets", string(body), http.StatusCreated)
}

// issueCertificates issues the certificates that the chart requests from cert-manager, and returns
// their directory.
func (c *chartCluster) issueCertificates() string {
	var list struct {
		Items []struct {
			Spec struct {
				CommonName, SecretName string
				DNSNames               []string
				IsCA                   bool
			}
		}
	}
	if err := c.call(c.Context(), "GET /apis/cert-manager.io/v1/certificates", "", &list); err != nil {
		c.Fatal(err)
	}
	dir := c.TempDir()
	cert := func(args ...string) {
		if a := run(c.T, time.Minute, "", binary, append([]string{"--certs", dir, "cert"}, args...)...); a.code != 0 {
			c.Fatalf("%+v", a)
		}
	}
	cert("ca")
	for _, item := range list.Items {
		name := item.Spec.CommonName
		switch {
		case item.Spec.IsCA:
			continue
		case name == "node":
			cert(append([]string{"node", name}, item.Spec.DNSNames...)...)
		default:
			cert("user", name)
		}
		data := make(map[string][]byte)
		for _, file := range []string{"ca.crt", "tls.crt", "tls.key"} {
			data[file], _ = os.ReadFile(filepath.Join(dir, name, file))
		}
		c.createSecret(item.Spec.SecretName, data)
	}
	return dir
}

func TestChartPassesLintAndRejectsBadValues(t *testing.T) {
	helm := needHelm(t)
	const valid = "image.repository=almanac,tls.source=secrets,"
	if a := run(t, time.Minute, "", helm, "lint", "--strict", chartDir, "--set", valid); a.code != 0 {
		t.Errorf("%+v", a)
	}
	for values, want := range map[string]string{
		"image.repository=almanac":               "set tls.source",
		"tls.source=none":                        "set image.repository",
		valid + "tls.source=secret":              "source",
		valid + "replicaCount=5":                 "replicaCount",
		valid + "config.data-dir=/tmp":           "remove config.data-dir",
		valid + "backup.enabled=true":            "either backup.s3 or backup.volumeClaim",
		valid + "outbox.enabled=true":            "set outbox.envSecret",
		valid + "backup.s3=/backups":             "s3",
		valid + "config.max-connections=1000000": `"--max-connections=1000000"`,
		valid + "config.push-allow={a,b}":        `"--push-allow=a,b"`,
	} {
		a := run(t, time.Minute, "", helm, "template", "db", chartDir, "--set", values)
		if !strings.Contains(a.out+a.err, want) || (a.code == 0) != strings.HasPrefix(want, `"`) {
			t.Errorf("%s: got %+v, want %s", values, a, want)
		}
	}
}

func TestChartMountsTrustedCAsInNodesAndBackups(t *testing.T) {
	for _, template := range []string{"statefulset", "backup"} {
		for _, source := range []string{"none", "secrets"} {
			a := run(t, time.Minute, "", needHelm(t), "template", "db", chartDir,
				"--show-only", "templates/"+template+".yaml", "--set", "image.repository=almanac,tls.source="+source,
				"--set", "backup.enabled=true,backup.s3=s3://bucket,trustedCAs.configMap.name=company")
			for _, want := range []string{`{"name":"company"}`, "mountPath: /certs/trusted", "SSL_CERT_DIR"} {
				if !strings.Contains(a.out, want) {
					t.Errorf("%s with TLS from %s lacks %s: %+v", template, source, want, a)
				}
			}
		}
	}
}

func TestChartGivesRelayItsOwnUser(t *testing.T) {
	for template, wants := range map[string][]string{
		"certificates": {"db-almanac-relay"},
		"outbox": {
			"db-almanac-relay", `"--keep-applied=1d","--keyspace=shop"`, `{name: "database"}`, "kind: ServiceMonitor",
		},
	} {
		a := run(t, time.Minute, "", needHelm(t), "template", "db", chartDir,
			"--show-only", "templates/"+template+".yaml", "--set", "image.repository=almanac,tls.source=cert-manager",
			"--set", "serviceMonitor.enabled=true,outbox.enabled=true,outbox.envSecret=database,outbox.args={--keyspace=shop}")
		for _, want := range wants {
			if !strings.Contains(a.out, want) {
				t.Errorf("%s lacks %s: %+v", template, want, a)
			}
		}
		if template == "outbox" && strings.Contains(a.out, "db-almanac-root") {
			t.Error("the relay has root's certificate")
		}
	}
}

func TestChartStartsUpdatesAndBacksUpWithTLS(t *testing.T) {
	c := startChartCluster(t)
	c.helm("tls.source=secrets,serviceMonitor.enabled=true,backup.enabled=true,backup.s3=s3://bucket/prefix,"+
		"backup.envSecret=aws,backup.serviceAccountName=backup,storage.className=fast", "--dry-run=server")
	c.helm("tls.source=cert-manager,serviceMonitor.enabled=true,zones.locality=true")
	certs := c.issueCertificates()
	c.awaitRollout(3)
	c.awaitLog("almanac-init", "answered by node")
	c.awaitOutput("zone=z2", "cluster", "nodes")
	c.mustExec("almanac-0", "user", "add", "prometheus", "view")
	if err := c.shell(c.network, fmt.Sprintf("cd %s/prometheus; curl --noproxy '*' -fsS --cacert ca.crt "+
		"--cert tls.crt --key tls.key --resolve %s:7402:%s https://%[2]s:7402/metrics | grep almanac_ranges_held",
		certs, "almanac.test.svc.cluster.local", c.sandbox("almanac-1").address)); err != nil {
		t.Error(err)
	}

	c.createSecret("key", map[string][]byte{"backup.key": []byte(c.exec("almanac-0", "backup", "key").out)})
	c.do("POST "+claimsPath, `{"metadata":{"name":"backups"},
		"spec":{"accessModes":["ReadWriteOnce"],"resources":{"requests":{"storage":"1Gi"}}}}`, http.StatusCreated)
	c.mustExec("almanac-0", "kv", "put", "key", "kept")
	before := c.sandbox("almanac-0")
	c.helm("config.log-format=json,backup.enabled=true,backup.volumeClaim=backups,backup.keySecret=key," +
		"backup.schedule=* * * * *")
	c.awaitRollout(3)
	if after := c.sandbox("almanac-0"); after.address == before.address {
		t.Error("the pod has kept its address")
	}
	c.awaitOutput("kept", "kv", "get", "key")
	c.awaitOutput(`"nodes_total":3`, "cluster", "status", "-o", "json")
	poll.Until(t, time.Minute, "a backup job succeeds", func(ctx context.Context) error {
		var job struct {
			Status struct{ LastSuccessfulTime string }
		}
		err := c.call(ctx, "GET /apis/batch/v1/namespaces/test/cronjobs/almanac-backup", "", &job)
		if err == nil && job.Status.LastSuccessfulTime == "" {
			return errors.New("none has succeeded")
		}
		return err
	})
	c.helm("backup.every=5m,backup.args={--no-throttle}")
	c.awaitLog("almanac-backup", "backup created")
}

func TestChartScalesAndReplacesVolumesWithoutTLS(t *testing.T) {
	c := startChartCluster(t)
	c.helm("tls.source=none")
	c.awaitRollout(3)
	c.mustExec("almanac-0", "kv", "put", "key", "kept")
	first := c.sandbox("almanac-0")
	c.helm("replicas=4")
	c.awaitRollout(4)
	c.awaitOutput(`"nodes_alive":4`, "cluster", "status", "-o", "json")

	c.mustExec("almanac-0", "cluster", "leave", "--endpoints", "almanac-3."+peersName)
	c.awaitLog("almanac-3", "empty --data-dir") // its volume cannot be used again
	c.helm("replicas=3")
	c.awaitRollout(3)
	c.awaitOutput(`"nodes_total":3`, "cluster", "status", "-o", "json")
	if c.sandbox("almanac-0") != first {
		t.Error("scaling has restarted a pod")
	}

	replace := func(request string, pods ...string) {
		var old []*sandbox
		for _, pod := range pods {
			old = append(old, c.sandbox(pod))
		}
		c.do(request, "", http.StatusOK)
		for i, pod := range pods {
			poll.Until(t, time.Minute, "a new "+pod, func(context.Context) bool { return c.sandbox(pod) == old[i] })
		}
		c.awaitRollout(3)
	}
	c.do("DELETE "+claimsPath+"/data-almanac-2", "", http.StatusOK)
	replace("DELETE "+podsPath+"/almanac-2", "almanac-2")
	c.awaitOutput(`"nodes_total":3`, "cluster", "status", "-o", "json")
	replace("DELETE "+podsPath, "almanac-0", "almanac-1", "almanac-2")
	c.awaitOutput("kept", "kv", "get", "key")
}
