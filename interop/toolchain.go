package interop

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"sort"
	"strings"
	"sync"
	"syscall"
	"time"
)

// ApacheVersion is the Apache RocketMQ release that peregrine is compared with.
const ApacheVersion = "5.5.0"

// prepareMax limits one build step. The first on a new machine downloads hundreds of jars.
const prepareMax = 10 * time.Minute

// Toolchain builds each client program at most once per process. Root is this package's directory.
type Toolchain struct {
	Root string

	mu    sync.Mutex
	ready map[string]func() (string, error)
}

// once caches the result of prepare. Only callers with the same key wait for each other, so that a
// running test is not stalled by the build of a program that it does not use.
func (c *Toolchain) once(key string, prepare func() (string, error)) (string, error) {
	c.mu.Lock()
	if c.ready == nil {
		c.ready = map[string]func() (string, error){}
	}
	if c.ready[key] == nil {
		c.ready[key] = sync.OnceValues(prepare)
	}
	result := c.ready[key]
	c.mu.Unlock()
	return result()
}

// install is once for a step that writes to directories which outlive the process, as Maven, npm
// and pip do. Such steps run one at a time, also if they belong to different suites.
func (c *Toolchain) install(key string, prepare func() (string, error)) (string, error) {
	return c.once(key, func() (string, error) {
		lock, err := lockDirectory(c.Root)
		if err != nil {
			return "", err
		}
		defer lock.Close()
		return prepare()
	})
}

// lockDirectory waits for an exclusive lock on dir. Closing the returned file releases the lock.
func lockDirectory(dir string) (*os.File, error) {
	file, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX); err != nil {
		file.Close()
		return nil, fmt.Errorf("locking %s: %w", dir, err)
	}
	return file, nil
}

// ClientClassPath compiles the Java program against the client of that version and returns a class
// path that also holds mqadmin.
func (c *Toolchain) ClientClassPath(version string) (string, error) {
	return c.install("client "+version, func() (string, error) {
		dir := filepath.Join(c.Root, "java", "target", version)
		dependencies, err := c.maven(filepath.Join(dir, "classpath.txt"), "compile", "-Drocketmq.version="+version)
		if err != nil {
			return "", err
		}
		return filepath.Join(dir, "classes") + string(os.PathListSeparator) + dependencies, nil
	})
}

// ServerClassPath returns the class path of Apache's broker and name server.
func (c *Toolchain) ServerClassPath(version string) (string, error) {
	return c.install("server "+version, func() (string, error) {
		file := filepath.Join(c.Root, "java", "target", version+"-server", "classpath.txt")
		return c.maven(file, "", "-Drocketmq.version="+version, "-Dserver", "-Dclasspath.file="+file)
	})
}

// ProxyClassPath is ServerClassPath with Apache's proxy.
func (c *Toolchain) ProxyClassPath(version string) (string, error) {
	return c.install("proxy "+version, func() (string, error) {
		file := filepath.Join(c.Root, "java", "target", version+"-proxy", "classpath.txt")
		return c.maven(file, "", "-Drocketmq.version="+version, "-Dserver", "-Dproxy", "-Dclasspath.file="+file)
	})
}

// SpringClassPath compiles the Spring Boot application and returns its class path.
func (c *Toolchain) SpringClassPath() (string, error) { return c.CompileJava("spring") }

// SDKClassPath compiles the program for the gRPC SDK and returns its class path.
func (c *Toolchain) SDKClassPath() (string, error) { return c.CompileJava("sdk/java") }

// SDKJars returns the class path of a version of the gRPC SDK, without any program.
func (c *Toolchain) SDKJars(version string) (string, error) {
	return c.install("sdk "+version, func() (string, error) {
		file := filepath.Join(c.Root, "sdk", "java", "target", version, "classpath.txt")
		return c.mavenIn("sdk/java", file, "", "-Dsdk.version="+version, "-Dmdep.outputFile="+file)
	})
}

// CompileJava compiles the Maven project in a directory relative to Root, and returns its class
// path.
func (c *Toolchain) CompileJava(project string) (string, error) {
	return c.install(project, func() (string, error) {
		dir := filepath.Join(c.Root, project, "target")
		dependencies, err := c.mavenIn(project, filepath.Join(dir, "classpath.txt"), "compile")
		return filepath.Join(dir, "classes") + string(os.PathListSeparator) + dependencies, err
	})
}

func (c *Toolchain) maven(classPathFile, phase string, options ...string) (string, error) {
	return c.mavenIn("java", classPathFile, phase, options...)
}

// mavenIn returns the class path cached in classPathFile. It runs Maven only if the project's
// sources or pom have changed or a jar is missing.
func (c *Toolchain) mavenIn(project, classPathFile, phase string, options ...string) (string, error) {
	if err := FindPrograms("java", "mvn"); err != nil {
		return "", err
	}
	stamp, err := digestTree(filepath.Join(c.Root, project), "target")
	if err != nil {
		return "", err
	}
	stampFile := classPathFile + ".stamp"
	if old, err := os.ReadFile(stampFile); err == nil && string(old) == stamp {
		if classPath, err := readClassPath(classPathFile); err == nil {
			return classPath, nil
		}
	}
	arguments := append([]string{"-q", "-B", "-f", filepath.Join(c.Root, project, "pom.xml")}, options...)
	if phase != "" {
		arguments = append(arguments, phase)
	}
	arguments = append(arguments, "dependency:build-classpath")
	// Try offline first, which is faster when the jars are cached.
	err = RunProgram(c.Root, "mvn", append([]string{"-o"}, arguments...)...)
	if err != nil {
		err = RunProgram(c.Root, "mvn", arguments...)
	}
	if err != nil {
		return "", fmt.Errorf("installing the jars: %w", err)
	}
	classPath, err := readClassPath(classPathFile)
	if err != nil {
		return "", err
	}
	return classPath, os.WriteFile(stampFile, []byte(stamp), 0o644)
}

func readClassPath(file string) (string, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return "", err
	}
	classPath := strings.TrimSpace(string(text))
	for _, jar := range filepath.SplitList(classPath) {
		if _, err := os.Stat(jar); err != nil {
			return "", err
		}
	}
	return classPath, nil
}

// GoClient builds the Go client program in dir and returns its path.
func (c *Toolchain) GoClient(dir string) (string, error) { return c.BuildGo("go", dir) }

// BuildGo builds the Go module in source, a directory relative to Root. It returns the path of the
// binary, which is in dir.
func (c *Toolchain) BuildGo(source, dir string) (string, error) {
	return c.once(source, func() (string, error) {
		binary := filepath.Join(dir, strings.ReplaceAll(source, "/", "-")+"-client-scenarios")
		cmd := exec.Command("go", "build", "-o", binary, ".")
		cmd.Dir = filepath.Join(c.Root, source)
		cmd.Env = CleanEnvironment("GOWORK=off")
		if err := RunCommand(cmd); err != nil {
			return "", fmt.Errorf("installing the modules of the Go client: %w", err)
		}
		return binary, nil
	})
}

// NodeProgram installs the locked version of the Node client if necessary and returns the script's
// path.
func (c *Toolchain) NodeProgram() (string, error) { return c.InstallNode("node") }

// InstallNode is NodeProgram for any directory relative to Root.
func (c *Toolchain) InstallNode(source string) (string, error) {
	return c.install(source, func() (string, error) {
		if err := FindPrograms("node", "npm"); err != nil {
			return "", err
		}
		dir := filepath.Join(c.Root, source)
		script := filepath.Join(dir, "scenarios.js")
		lock, err := os.ReadFile(filepath.Join(dir, "package-lock.json"))
		if err != nil {
			return "", err
		}
		sum := sha256.Sum256(lock)
		stamp, stampFile := hex.EncodeToString(sum[:]), filepath.Join(dir, "node_modules", ".peregrine-lock")
		if old, err := os.ReadFile(stampFile); err == nil && string(old) == stamp {
			return script, nil
		}
		arguments := []string{"ci", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"}
		err = RunProgram(dir, "npm", append(arguments, "--offline")...)
		if err != nil {
			err = RunProgram(dir, "npm", arguments...)
		}
		if err != nil {
			return "", fmt.Errorf("installing the npm packages: %w", err)
		}
		return script, os.WriteFile(stampFile, []byte(stamp), 0o644)
	})
}

// PythonProgram installs the locked version of the Python client in a virtual environment if
// necessary and returns the script's path.
func (c *Toolchain) PythonProgram() (string, error) {
	return c.InstallPython("python", "rocketmq.client")
}

// InstallPython is PythonProgram for any directory relative to Root. It checks the installation by
// importing module.
func (c *Toolchain) InstallPython(source, module string) (string, error) {
	return c.install(source, func() (string, error) {
		interpreter, err := c.pythonInterpreter()
		if err != nil {
			return "", err
		}
		dir := filepath.Join(c.Root, source)
		script, python, lockFile := filepath.Join(dir, "scenarios.py"), VenvPython(dir), filepath.Join(dir, "requirements.txt")
		lock, err := os.ReadFile(lockFile)
		if err != nil {
			return "", err
		}
		// The environment depends on the system's Python and C++ libraries, which may have changed.
		loads := func() error { return RunProgram(dir, python, "-c", "import "+module) }
		// The stamp includes the interpreter, so that a new Python version gets a new environment.
		sum := sha256.Sum256(append(lock, interpreter...))
		stamp, stampFile := hex.EncodeToString(sum[:]), filepath.Join(dir, "venv", ".peregrine-lock")
		if old, err := os.ReadFile(stampFile); err == nil && string(old) == stamp && loads() == nil {
			return script, nil
		}
		err = RunProgram(dir, interpreter, "-m", "venv", "--clear", "venv")
		if err == nil {
			err = RunProgram(dir, python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "-r", lockFile)
		}
		if err == nil {
			err = loads()
		}
		if err != nil {
			return "", fmt.Errorf("installing the Python packages: %w", err)
		}
		return script, os.WriteFile(stampFile, []byte(stamp), 0o644)
	})
}

// pythonInterpreter returns the name of the program for the version in .python-version, such as
// python3.15. The program python3 is often the system's older Python.
func (c *Toolchain) pythonInterpreter() (string, error) {
	version, err := os.ReadFile(filepath.Join(c.Root, "..", ".python-version"))
	if err != nil {
		return "", err
	}
	program := "python" + strings.TrimSpace(string(version))
	return program, FindPrograms(program)
}

// VenvPython returns the interpreter of the virtual environment that InstallPython has made in dir.
func VenvPython(dir string) string { return filepath.Join(dir, "venv", "bin", "python") }

// PeregrineBinary returns $PEREGRINE_BIN, resolved against the repository root. If that is unset,
// it builds the binary in dir.
func (c *Toolchain) PeregrineBinary(dir string) (string, error) {
	return c.once("peregrine", func() (string, error) {
		if given := os.Getenv("PEREGRINE_BIN"); given != "" {
			if !filepath.IsAbs(given) {
				given = filepath.Join(filepath.Dir(c.Root), given)
			}
			_, err := os.Stat(given)
			return given, err
		}
		binary := filepath.Join(dir, "peregrine")
		cmd := exec.Command("go", "build", "-trimpath", "-o", binary, ".")
		cmd.Dir = filepath.Dir(c.Root)
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
		return binary, RunCommand(cmd)
	})
}

// FindPrograms returns an error unless all the programs are in PATH.
func FindPrograms(programs ...string) error {
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			return fmt.Errorf("%s not found in PATH; \"sh interop/prerequisites.sh SUITE\" says what to install", program)
		}
	}
	return nil
}

// RunProgram is RunCommand for a program that runs in dir.
func RunProgram(dir, program string, arguments ...string) error {
	cmd := exec.Command(program, arguments...)
	cmd.Dir = dir
	return RunCommand(cmd)
}

// RunCommand runs a build step and condenses a failure into a one-line error.
func RunCommand(cmd *exec.Cmd) error {
	ctx, cancel := context.WithTimeout(context.Background(), prepareMax)
	defer cancel()
	bounded := exec.CommandContext(ctx, cmd.Path, cmd.Args[1:]...)
	bounded.Dir, bounded.Env, bounded.WaitDelay = cmd.Dir, cmd.Env, KillGrace
	if cmd.Err != nil {
		return cmd.Err
	}
	out, err := bounded.CombinedOutput()
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w: %s", filepath.Base(cmd.Path), err, firstProblem(string(out)))
}

// colours strips the escape sequences that Maven prints even without a terminal.
var colours = strings.NewReplacer("\x1b[0m", "", "\x1b[m", "", "\x1b[1m", "", "\x1b[1;31m", "")

// firstProblem returns the first line that mentions an error, or else the first non-empty line.
func firstProblem(out string) string {
	var first string
	for line := range strings.Lines(out) {
		line = strings.TrimSpace(colours.Replace(line))
		if line == "" {
			continue
		}
		if first == "" {
			first = line
		}
		if strings.Contains(strings.ToLower(line), "error") {
			return line
		}
	}
	return first
}

// digestTree hashes the names and contents of the files under dir, skipping directories named
// without.
func digestTree(dir, without string) (string, error) {
	var files []string
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() {
			if entry.Name() == without {
				return filepath.SkipDir
			}
			return nil
		}
		files = append(files, path)
		return nil
	})
	if err != nil {
		return "", err
	}
	if len(files) == 0 {
		return "", errors.New("nothing in " + filepath.Base(dir))
	}
	sort.Strings(files)
	sum := sha256.New()
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			return "", err
		}
		name, err := filepath.Rel(dir, file)
		if err != nil {
			return "", err
		}
		fmt.Fprintf(sum, "%s %d\n", name, len(content))
		sum.Write(content)
	}
	return hex.EncodeToString(sum.Sum(nil)), nil
}
