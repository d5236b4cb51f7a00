//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// kubelet is a test double for the scheduler, the kubelet and the DNS server of Kubernetes. It
// runs each pod of the namespace "test" as a local process, with a new address in a network
// namespace of its own. The root directory holds only the binary, and the pod's user cannot write
// to it. The pods' network has no route to the machine's.
type kubelet struct {
	*apiServer
	dir     string
	network string // the ID of the process whose network namespace has the bridge and the DNS server
	dns     *localcluster.Process
	running sync.Map // the *sandbox of each pod's name
}

const podsPath = "/api/v1/namespaces/test/pods"

type kubeMetadata struct {
	Name, UID, DeletionTimestamp string
	Labels                       map[string]string
}

type kubePod struct {
	Metadata kubeMetadata
	Spec     struct {
		NodeName, RestartPolicy    string
		InitContainers, Containers []kubeContainer
		SecurityContext            struct{ RunAsUser, RunAsGroup, FSGroup int }
		Volumes                    []struct {
			Name                  string
			PersistentVolumeClaim struct{ ClaimName string }
			Secret                struct {
				SecretName  string
				DefaultMode os.FileMode
			}
		}
	}
}

type kubeContainer struct {
	Args []string
	Env  []struct {
		Name, Value string
		ValueFrom   struct{ FieldRef struct{ FieldPath string } }
	}
	Ports []struct {
		Name          string
		ContainerPort int
	}
	VolumeMounts                                []struct{ Name, MountPath string }
	StartupProbe, LivenessProbe, ReadinessProbe *kubeProbe
}

type kubeProbe struct {
	HTTPGet        struct{ Path, Port, Scheme string }
	TimeoutSeconds int
}

// sandbox is a pod that the kubelet runs.
type sandbox struct {
	kubePod
	root, address, network string
}

func startKubelet(s *apiServer) *kubelet {
	k := &kubelet{apiServer: s, dir: s.TempDir()}
	for zone := range 3 {
		s.do("POST /api/v1/nodes", fmt.Sprintf(
			`{"metadata":{"name":"m%d","labels":{"topology.kubernetes.io/zone":"z%[1]d"}}}`, zone), http.StatusCreated)
	}
	k.network = k.newNetwork()
	if err := k.shell(k.network, "ip link add pods type bridge; ip address add 198.51.100.1/24 dev pods; "+
		"ip link set pods up"); err != nil {
		s.Fatal(err)
	}
	k.dns = k.background("dns", "nsenter", "-n", "-t", k.network, "dnsmasq", "--no-daemon", "--conf-file=/dev/null",
		"--no-resolv", "--no-hosts", "--local=/local/", "--addn-hosts="+filepath.Join(k.dir, "hosts"))
	// Until dnsmasq has installed its handler, SIGHUP would end it.
	poll.True(s, "dnsmasq has started", func() bool { return strings.Contains(k.dns.LogTail(4096), "started") })

	var work sync.WaitGroup
	work.Go(func() {
		stops := make(map[string]context.CancelFunc)
		for ctx := s.Context(); proctest.Pause(ctx, 250*time.Millisecond); {
			var pods struct{ Items []kubePod }
			_ = errors.Join(k.updateDNS(ctx), k.call(ctx, "GET "+podsPath, "", &pods)) // the next round retries
			for _, pod := range pods.Items {
				switch uid := pod.Metadata.UID; {
				case pod.Spec.NodeName == "":
					name := pod.Metadata.Name
					_ = k.call(ctx, "POST "+podsPath+"/"+name+"/binding", fmt.Sprintf(
						`{"metadata":{"name":%q},"target":{"kind":"Node","name":"m%d"}}`,
						name, name[len(name)-1]%3), nil)
				case stops[uid] == nil:
					box := &sandbox{pod, filepath.Join(k.dir, uid), fmt.Sprint("198.51.100.", len(stops)+2), ""}
					var alive context.Context
					alive, stops[uid] = context.WithCancel(ctx)
					work.Go(func() { k.runPod(alive, box) })
				case pod.Metadata.DeletionTimestamp != "":
					stops[uid]()
				}
			}
		}
	})
	s.Cleanup(work.Wait)
	return k
}

// call sends a request to the API server, and decodes the response into `to`, unless that is nil.
func (k *kubelet) call(ctx context.Context, request, body string, to any) error {
	response, err := k.open(ctx, request, body)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode >= 300 {
		return fmt.Errorf("%s: %s %s, %v", request, response.Status, text, err)
	}
	if to == nil {
		return nil
	}
	return json.Unmarshal(text, to)
}

// report fails the test with an error, unless the test has ended: a pod may be starting while its
// network is removed.
func (k *kubelet) report(err error) {
	if err != nil && k.Context().Err() == nil {
		k.Error(err)
	}
}

// background runs a program until the end of the test.
func (k *kubelet) background(name, program string, args ...string) *localcluster.Process {
	p := &localcluster.Process{
		LogPath: filepath.Join(k.dir, name+".log"), Command: func() (string, []string) { return program, args },
	}
	k.report(p.Start())
	k.Cleanup(func() {
		if p.Kill(); k.Failed() {
			k.Logf("%s: %s", name, p.LogTail(1000))
		}
	})
	return p
}

// newNetwork returns the ID of a process that holds a new network namespace.
func (k *kubelet) newNetwork() string {
	p := k.background("network", "unshare", "--net", "sleep", "infinity")
	for p.Running() && proctest.Pause(k.Context(), time.Millisecond) {
		// The namespace exists once unshare has become sleep.
		if name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", p.PID())); string(name) == "sleep\n" {
			return fmt.Sprint(p.PID())
		}
	}
	k.report(errors.New("cannot create a network namespace; this test needs root"))
	return "0"
}

func (k *kubelet) shell(network, script string) error {
	if out, err := exec.Command("nsenter", "-n", "-t", network, "sh", "-ec", script).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", script, err, out)
	}
	return nil
}

// updateDNS publishes the endpoints that Kubernetes' controller calls ready. There is no proxy, so
// every service's name leads to its pods.
func (k *kubelet) updateDNS(ctx context.Context) error {
	var list struct {
		Items []struct {
			Metadata  kubeMetadata
			Endpoints []struct {
				Addresses  []string
				Hostname   string
				Conditions struct{ Ready bool }
			}
		}
	}
	if err := k.call(ctx, "GET /apis/discovery.k8s.io/v1/namespaces/test/endpointslices", "", &list); err != nil {
		return err
	}
	var hosts []byte
	for _, slice := range list.Items {
		service := slice.Metadata.Labels["kubernetes.io/service-name"] + ".test.svc.cluster.local"
		for _, e := range slice.Endpoints {
			if e.Conditions.Ready {
				hosts = fmt.Appendln(hosts, e.Addresses[0], service, strings.TrimPrefix(e.Hostname+"."+service, "."))
			}
		}
	}
	path := filepath.Join(k.dir, "hosts")
	if old, _ := os.ReadFile(path); bytes.Equal(old, hosts) || !k.dns.Running() {
		return nil
	}
	return errors.Join(os.WriteFile(path, hosts, 0o644), syscall.Kill(k.dns.PID(), syscall.SIGHUP))
}

// runPod runs a pod until ctx is done, and then deletes it.
func (k *kubelet) runPod(ctx context.Context, box *sandbox) {
	box.network = k.newNetwork()
	k.report(errors.Join(
		k.shell(k.network, fmt.Sprintf(
			"ip link add v%s type veth peer eth0 netns %[1]s; ip link set v%[1]s master pods up", box.network)),
		k.shell(box.network, fmt.Sprintf("ip address add %s/24 dev eth0; ip link set eth0 up; ip link set lo up; "+
			"mkdir -m 755 %s; cd %[2]s; mkdir -m 755 etc proc; ln %s almanac || cp %[3]s .; "+
			"echo nameserver 198.51.100.1 >etc/resolv.conf", box.address, box.root, binary))))
	for k.prepareVolumes(ctx, box) != nil && proctest.Pause(ctx, time.Second) { // a secret may not exist yet
	}
	k.running.Store(box.Metadata.Name, box)
	k.setStatus(box, "Running", false)
	phase := "Succeeded"
	for _, c := range slices.Concat(box.Spec.InitContainers, box.Spec.Containers) {
		if !k.runContainer(ctx, box, &c) {
			phase = "Failed"
			break
		}
	}
	k.setStatus(box, phase, false)
	_ = k.shell(box.network, "ip link delete eth0") // from now on, the address does not respond at all
	<-ctx.Done()
	k.insist("DELETE "+podsPath+"/"+box.Metadata.Name,
		fmt.Sprintf(`{"gracePeriodSeconds":0,"preconditions":{"uid":%q}}`, box.Metadata.UID))
}

// insist sends a request about a pod that may no longer exist.
func (k *kubelet) insist(request, body string) {
	err := k.call(k.Context(), request, body, nil)
	if text := fmt.Sprint(err); !strings.Contains(text, "404 Not Found") && !strings.Contains(text, "409 Conflict") {
		k.report(err)
	}
}

func (k *kubelet) setStatus(box *sandbox, phase string, ready bool) {
	k.insist("PATCH "+podsPath+"/"+box.Metadata.Name+"/status", fmt.Sprintf(
		`{"status":{"phase":%q,"podIP":%q,"podIPs":[{"ip":%[2]q}],`+
			`"conditions":[{"type":"Ready","status":%q,"lastTransitionTime":%q}]}}`,
		phase, box.address, map[bool]string{true: "True", false: "False"}[ready], time.Now().Format(time.RFC3339)))
}

// prepareVolumes creates a directory for each volume of the pod, or a link to that of its claim.
func (k *kubelet) prepareVolumes(ctx context.Context, box *sandbox) (err error) {
	group := box.Spec.SecurityContext.FSGroup
	for _, v := range box.Spec.Volumes {
		dir, mode := box.root+"-"+v.Name, os.FileMode(0o770)
		var object struct {
			Metadata kubeMetadata
			Data     map[string][]byte
		}
		if name := v.Secret.SecretName; name != "" {
			mode, err = 0o755, k.call(ctx, "GET /api/v1/namespaces/test/secrets/"+name, "", &object)
		} else if name := v.PersistentVolumeClaim.ClaimName; name != "" {
			if err = k.call(ctx, "GET "+claimsPath+"/"+name, "", &object); err == nil {
				link := dir
				dir = filepath.Join(k.dir, object.Metadata.UID)
				_ = os.Symlink(dir, link) // an earlier attempt may have created it
				err = os.MkdirAll(filepath.Join(dir, "lost+found"), 0o700)
			}
		}
		if err != nil {
			return err
		}
		err = errors.Join(os.MkdirAll(dir, mode), os.Chmod(dir, mode), os.Chown(dir, 0, group))
		for name, content := range object.Data {
			path := filepath.Join(dir, name)
			err = errors.Join(err, os.WriteFile(path, content, v.Secret.DefaultMode), os.Chown(path, 0, group))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// command returns the arguments of nsenter that run almanac in a container.
func (box *sandbox) command(c *kubeContainer, args []string) []string {
	script := "mount -t proc proc " + box.root + "/proc; "
	for _, m := range c.VolumeMounts {
		script += fmt.Sprintf("mkdir -p %s%s; mount --bind %[1]s-%[3]s %[1]s%[2]s; ", box.root, m.MountPath, m.Name)
	}
	fields := map[string]string{"metadata.name": box.Metadata.Name}
	for name, value := range box.Metadata.Labels {
		fields["metadata.labels['"+name+"']"] = value
	}
	variables := make(map[string]string)
	expand := func(text string) string {
		for name, value := range variables {
			text = strings.ReplaceAll(text, "$("+name+")", value)
		}
		return text
	}
	line := []string{"-n", "-t", box.network, "unshare", "--mount", "sh", "-ec", script + `exec env -i "$@"`, "-"}
	for _, e := range c.Env {
		variables[e.Name] = expand(e.Value) + fields[e.ValueFrom.FieldRef.FieldPath]
		line = append(line, e.Name+"="+variables[e.Name])
	}
	chroot, _ := exec.LookPath("chroot")
	user := box.Spec.SecurityContext
	line = append(line, chroot, fmt.Sprintf("--userspec=%d:%d", user.RunAsUser, user.RunAsGroup), box.root, "/almanac")
	for _, arg := range args {
		line = append(line, expand(arg))
	}
	return line
}

// runContainer runs a container as its pod's restart policy says, and reports whether it succeeded.
func (k *kubelet) runContainer(ctx context.Context, box *sandbox, c *kubeContainer) bool {
	p := k.background(box.Metadata.Name, "nsenter", box.command(c, c.Args)...)
	for ready := false; proctest.Pause(ctx, time.Second); {
		if !p.Running() {
			succeeded := p.ExitError() == nil
			if policy := box.Spec.RestartPolicy; policy == "Never" || policy == "OnFailure" && succeeded {
				return succeeded
			}
			_ = p.Start() // it has started before
		}
		// A node must also pass the other probes once, but a slow machine does not make it restart.
		now := c.ReadinessProbe != nil && k.probe(box, c, c.ReadinessProbe) &&
			(ready || k.probe(box, c, c.StartupProbe) && k.probe(box, c, c.LivenessProbe))
		if now != ready {
			ready = now
			k.setStatus(box, "Running", ready)
		}
	}
	return p.Stop(k.Context()) == nil
}

func (k *kubelet) probe(box *sandbox, c *kubeContainer, p *kubeProbe) bool {
	for _, port := range c.Ports {
		if port.Name == p.HTTPGet.Port {
			return k.shell(k.network, fmt.Sprintf("curl --noproxy '*' -fk -m %d '%s://%s:%d%s'",
				p.TimeoutSeconds, p.HTTPGet.Scheme, box.address, port.ContainerPort, p.HTTPGet.Path)) == nil
		}
	}
	return false
}

func (k *kubelet) sandbox(pod string) *sandbox {
	box, ok := k.running.Load(pod)
	if !ok {
		k.Fatalf("the pod %s has not started", pod)
	}
	return box.(*sandbox)
}

// exec runs almanac in a pod, like kubectl exec.
func (k *kubelet) exec(pod string, args ...string) answer {
	k.Helper()
	box := k.sandbox(pod)
	return run(k.T, time.Minute, "", "nsenter", box.command(&box.Spec.Containers[0], args)...)
}
