<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>peregrine.interop</groupId>
  <artifactId>scenarios</artifactId>
  <version>1</version>
  <packaging>jar</packaging>
  <name>Scenarios driven by the unmodified Java client</name>

  <!--
    The sources are compiled once per client version (-Drocketmq.version=4.9.4 or 5.5.0).
    rocketmq-tools provides mqadmin and the matching client. The "server" profile replaces it with
    Apache's broker and name server. "proxy" adds Apache's proxy, and "example" its benchmark programs.
  -->
  <properties>
    <rocketmq.version>5.5.0</rocketmq.version>
    <maven.compiler.release>25</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <classpath.file>${project.basedir}/target/${rocketmq.version}/classpath.txt</classpath.file>
  </properties>

  <profiles>
    <profile>
      <id>client</id>
      <activation><property><name>!server</name></property></activation>
      <dependencies>
        <dependency>
          <groupId>org.apache.rocketmq</groupId>
          <artifactId>rocketmq-tools</artifactId>
          <version>${rocketmq.version}</version>
        </dependency>
      </dependencies>
    </profile>
    <profile>
      <id>server</id>
      <activation><property><name>server</name></property></activation>
      <dependencies>
        <dependency>
          <groupId>org.apache.rocketmq</groupId>
          <artifactId>rocketmq-broker</artifactId>
          <version>${rocketmq.version}</version>
        </dependency>
        <dependency>
          <groupId>org.apache.rocketmq</groupId>
          <artifactId>rocketmq-namesrv</artifactId>
          <version>${rocketmq.version}</version>
        </dependency>
      </dependencies>
    </profile>
    <profile>
      <id>proxy</id>
      <activation><property><name>proxy</name></property></activation>
      <dependencies>
        <dependency>
          <groupId>org.apache.rocketmq</groupId>
          <artifactId>rocketmq-proxy</artifactId>
          <version>${rocketmq.version}</version>
        </dependency>
      </dependencies>
    </profile>
  </profiles>

  <build>
    <outputDirectory>${project.basedir}/target/${rocketmq.version}/classes</outputDirectory>
    <plugins>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-compiler-plugin</artifactId>
        <version>3.16.0</version>
        <configuration>
          <showDeprecation>false</showDeprecation>
          <showWarnings>false</showWarnings>
        </configuration>
      </plugin>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.11.0</version>
        <configuration>
          <outputFile>${classpath.file}</outputFile>
        </configuration>
      </plugin>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-resources-plugin</artifactId>
        <version>3.5.0</version>
      </plugin>
    </plugins>
  </build>
</project>
