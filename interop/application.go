//go:build integration

package interop

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// Application builds the application of a client once, and returns its command without the address.
// faults/doc.go describes the applications.
func Application(t *testing.T, program string) []string {
	t.Helper()
	must := func(result string, err error) string {
		t.Helper()
		Must(t, err)
		return result
	}
	java := func(class, classPath string) []string {
		classes := must(Tools.once("application "+program, func() (string, error) { return compileApplication(class, classPath) }))
		// The JVM and gRPC each cache a name for 30 s. With both caches, the SDK can dial a former
		// address for a whole minute, in which no broker hears from it.
		jvm := []string{"java", "-Dsun.net.inetaddr.ttl=1", "-Duser.home=.", "-cp", classes + ":" + classPath}
		return slices.Concat(jvm, ShortLivedJVM("256m"), []string{class})
	}
	python := func(dir, module string) []string {
		venv := VenvPython(filepath.Dir(must(Tools.InstallPython(dir, module))))
		// The own resolver of Python's gRPC takes only one line of /etc/hosts for a name.
		return []string{"env", "GRPC_DNS_RESOLVER=native", venv, filepath.Join(Tools.Root, "python", "faults.py")}
	}
	switch program {
	case "java4":
		return java("RemotingApplication", must(Tools.ClientClassPath("4.9.8")))
	case "java5":
		return java("RemotingApplication", must(Tools.ClientClassPath(ApacheVersion)))
	case "go":
		return []string{must(Tools.once("application go", buildGoApplication))}
	case "cpp":
		return python("python", "rocketmq.client")
	case "grpc-java":
		return java("GrpcApplication", must(Tools.SDKClassPath()))
	case "grpc-go":
		return []string{must(Tools.BuildGo("sdk/go/faults", SuiteDir))}
	case "grpc-node":
		return []string{"node", filepath.Join(filepath.Dir(must(Tools.InstallNode("sdk/node"))), "faults.js")}
	case "grpc-python":
		return python("sdk/python", "rocketmq")
	}
	t.Fatalf("there is no application %q; add it to interop.Application", program)
	return nil
}

// compileApplication returns the directory with the classes of a Java application.
func compileApplication(class, classPath string) (string, error) {
	classes, err := os.MkdirTemp(SuiteDir, "classes")
	if err != nil {
		return "", err
	}
	sources := filepath.Join(Tools.Root, "java", "faults")
	return classes, RunProgram(sources, "javac", "-proc:none", "-d", classes, "-cp", classPath, "Application.java", class+".java")
}

func buildGoApplication() (string, error) {
	binary := filepath.Join(SuiteDir, "go-client")
	return binary, RunProgram(Tools.Root, "go", "build", "-C", "go", "-modfile", "released.mod", "-o", binary, "./faults")
}
